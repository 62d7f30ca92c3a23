"""The healer creates a missing small file together with its contents, in one mknod."""

import errno
import os
import stat
from pathlib import Path
from typing import Any

import anyio
import pytest

import volgraph
from tests.support.cluster.bench import Bench, FaultyLink, ReplyGate, afr_of, heal_and_check, kill_heal_at, mirror
from tests.support.cluster.power_loss import lose_power, sync_on_brick
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Loc, NewAttributes, fail
from volgraph.graph.xdata import CONTENTS_KEY
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.blame import journal
from volgraph.translators.cluster.afr.blame.heal import data as unbroken
from volgraph.translators.cluster.afr.mirror.changelog import ZEROS, Update
from volgraph.translators.storage.posix import Posix

pytestmark = pytest.mark.anyio

NAMES = [f"f{number}" for number in range(5)]


@pytest.fixture(autouse=True)
def inline_mknod(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FaultyLink, "inline_contents", True)


async def write_without_last_replica(bench: Bench) -> None:
    """Write all files while the last replica is offline."""
    with bench.offline(len(bench.links) - 1):
        for name in NAMES:
            await bench.write(name, name.encode())
    await anyio.wait_all_tasks_blocked()  # lets afr mark the replica as outdated


def refuse_inline_mknod(code: int, *names: str) -> Any:
    """Return a hook that fails a mknod with inline contents for these names."""

    def refuse(fop: str, args: tuple[Any, ...]) -> OSError | None:
        has_contents = fop == "mknod" and args[0].asked(CONTENTS_KEY) is not None
        return fail(code) if has_contents and args[1].name.decode() in names else None

    return refuse


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.ENOSYS, errno.EEXIST, errno.EIO])
@pytest.mark.parametrize("names", [NAMES, NAMES[1:3]], ids=["all", "some"])
async def test_refused_inline_mknod_falls_back_to_create_and_write(code: int, names: list[str]) -> None:
    async with mirror(3) as bench:
        await write_without_last_replica(bench)
        bench.links[2].refuse = refuse_inline_mknod(code, *names)
        await heal_and_check(bench)


async def test_heal_completes_when_one_of_two_sinks_refuses_inline_mknod() -> None:
    async with mirror(3, quorum_type="none") as bench:
        with bench.offline(0):
            await write_without_last_replica(bench)
        bench.links[0].refuse = refuse_inline_mknod(errno.EIO, *NAMES[1:3])
        await heal_and_check(bench)


@pytest.mark.both_loops
async def test_file_unlinked_after_killed_heal_is_not_resurrected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The copy that the heal created is complete, but matches no journal entry."""
    monkeypatch.setattr(unbroken, "EXIT_DELAY_SECONDS", 0.0)
    async with mirror() as bench:
        await write_without_last_replica(bench)
        await kill_heal_at(bench, "fsync")
        assert len(bench.bricks[1].image()) > len(NAMES)
        with bench.offline(1):
            for name in NAMES[1:]:
                await bench.top.unlink(bench.call, Loc(parent=ROOT_GFID, name=name.encode()))
        await heal_and_check(bench)
        assert await bench.names() == NAMES[:1]


@pytest.mark.parametrize("change", ["bytes", "time"])
async def test_change_before_healed_copy_is_synced_creates_no_conflict_copy(change: str) -> None:
    async with mirror() as bench:
        await write_without_last_replica(bench)
        gate = ReplyGate(bench.links[1], "fsync")
        async with gate.holding(afr_of(bench).heal):
            gate.closed = False
            loc = Loc((await bench.find("f0")).gfid)
            if change == "time":
                await bench.top.setattr(bench.call, loc, NewAttributes(mtime_ns=1))
            await bench.write("f0", b"other bytes")
            gate.open()
        await heal_and_check(bench)
        assert await bench.names() == NAMES


async def test_heal_preserves_blame_of_replica_omitted_from_spec(tmp_path: Path) -> None:
    for name in "abc":
        (tmp_path / name).mkdir()

    def mirror_over(names: str) -> Afr:
        return blame_mirror(
            "mirror", [Posix(name, directory=str(tmp_path / name)) for name in names], self_heal_daemon=False
        )

    async with volgraph.open(mirror_over("abc")) as vol:
        await vol.write_bytes("/before", b"")
    (tmp_path / "b").rename(tmp_path / "away")
    async with volgraph.open(mirror_over("ab")) as vol:
        await vol.write_bytes("/new", b"new")
    (tmp_path / "away").rename(tmp_path / "b")
    async with volgraph.open(mirror_over("ab")) as vol:
        assert (await vol.heal()).clean
        assert (tmp_path / "b" / "new").read_bytes() == b"new"
    async with volgraph.open(mirror_over("bc")) as vol:
        assert (await vol.heal()).clean
    assert (tmp_path / "c" / "new").read_bytes() == b"new"


@pytest.mark.slow
async def test_all_kinds_of_small_files_heal_identically_on_posix(tmp_path: Path) -> None:
    """Covers files that fit into one `mknod` and files that do not."""
    for name in "ab":
        (tmp_path / name).mkdir()

    def mirror_over(names: str) -> Afr:
        return blame_mirror(
            "mirror", [Posix(name, directory=str(tmp_path / name)) for name in names], self_heal_daemon=False
        )

    async with volgraph.open(mirror_over("ab")) as vol:
        await vol.mkdir("/shared")
        await vol.chmod("/shared", 0o2775)
    async with volgraph.open(mirror_over("a")) as vol:
        for directory in ("", "/shared", "/new"):
            await vol.makedirs(directory or "/", exist_ok=True)
            await vol.write_bytes(f"{directory}/plain", b"plain")
            await vol.write_bytes(f"{directory}/empty", b"")
            await vol.write_bytes(f"{directory}/program", b"#!")
            await vol.chmod(f"{directory}/program", 0o4751)
            await vol.write_bytes(f"{directory}/labelled", b"x" * 70_000)
            await vol.setxattr(f"{directory}/labelled", "user.label", b"blue")
            await vol.write_bytes(f"{directory}/small and labelled", b"x")
            await vol.setxattr(f"{directory}/small and labelled", "user.label", b"red")
            await vol.link(f"{directory}/plain", f"{directory}/second name")
            async with await vol.open(f"{directory}/holes", "w+b") as file:
                await file.pwrite(b"end", 40_000)
            await vol.utime(f"{directory}/plain", ns=(5, 10**18))
    async with volgraph.open(mirror_over("ab")) as vol:
        report = await vol.heal()
        assert report.clean
        assert {item.path for item in report.healed} >= {b"/empty", b"/new/program", b"/shared/labelled"}
        assert (await vol.pending()).clean

    def snapshot(name: str) -> dict[str, Any]:
        seen = dict[str, Any]()
        for path in sorted((tmp_path / name).rglob("*")):
            relative = str(path.relative_to(tmp_path / name))
            if relative.startswith(".glusterfs"):
                continue
            st = path.stat()
            data = path.read_bytes() if stat.S_ISREG(st.st_mode) else b""
            labels = {key: os.getxattr(path, key) for key in os.listxattr(path) if key.startswith("user.")}
            seen[relative] = (st.st_mode, st.st_uid, st.st_gid, st.st_mtime_ns, st.st_nlink, data, labels)
        return seen

    assert snapshot("a") == snapshot("b")


async def test_uncleared_blame_of_healed_file_creates_no_conflict_copy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The source refuses every xattrop after the sync, which leaves what a healer killed at that point could."""
    monkeypatch.setattr(journal, "stamp_rules_out_edit", lambda *facts: False)  # as on bricks without stamps
    async with mirror() as bench:
        await write_without_last_replica(bench)
        source, sink = bench.links
        source.refuse = lambda fop, args: fail(errno.EIO) if "xattrop" in fop and "fsync" in sink.received else None
        assert not (await afr_of(bench).heal()).clean
        source.refuse = lambda fop, args: None
        with bench.offline(1):
            await bench.write("f0", b"other bytes")
        await heal_and_check(bench)
        assert await bench.names() == NAMES


async def test_blame_restored_by_power_loss_creates_no_conflict_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    """The source loses power before it has synced the clearing of its blame. The new copy loses nothing."""
    monkeypatch.setattr(journal, "stamp_rules_out_edit", lambda *facts: False)  # as on bricks without stamps
    async with mirror() as bench:
        await write_without_last_replica(bench)
        source, gfid = bench.links[0], (await bench.find("f0")).gfid
        await sync_on_brick(bench, 0, gfid)
        await sync_on_brick(bench, 0, ROOT_GFID, is_dir=True)
        entries = await journal.read_journal(bench.bricks[0], Call(), gfid)
        source.received.clear()
        source.refuse = lambda fop, args: fail(errno.EIO) if "fsync" in source.received else None
        assert not (await afr_of(bench).heal()).clean
        source.refuse = lambda fop, args: None
        lose_power(bench, 0)
        # A memory brick does not roll its journal back.
        await Update({"trusted.afr.b1": ZEROS}, entries).store(bench.bricks[0], Call(), Loc(gfid))
        await anyio.wait_all_tasks_blocked()
        with bench.offline(1):
            await bench.write("f0", b"other bytes")
        await anyio.wait_all_tasks_blocked()
        assert (await afr_of(bench).heal(full=True)).clean
        assert await bench.names() == NAMES
