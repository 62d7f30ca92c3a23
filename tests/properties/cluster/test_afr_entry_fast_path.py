"""The fast path for entry changes gives the same results as the general path, whatever the replicas reply."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import anyio
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.cluster.bench import Bench, ReplyGate, afr_of, heal_and_check, lock_count, mirror
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Loc, fail
from volgraph.graph.xdata import PRE_IMAGE_KEY
from volgraph.translators import Afr, Memory, Posix
from volgraph.translators.cluster.afr.default.txn import dir_write
from volgraph.translators.cluster.afr.default.txn.eager_lock import OpenTransaction

pytestmark = pytest.mark.anyio

CHANGES: dict[str, Callable[[Bench], Any]] = {
    "create": lambda bench: bench.write("new", b""),
    "mkdir": lambda bench: bench.mkdir("new"),
    "unlink": lambda bench: bench.unlink("old"),
    "rename": lambda bench: bench.rename("old", "new"),
}
FATES = ("succeeds", "is late", "is full", "disconnects")
"""How a replica responds to the change."""


async def outcome(fop: str, fates: tuple[str, ...]) -> object:
    """Return the caller's errno, the state of the replicas after the change, and the entries after a heal."""
    async with mirror(len(fates), eager_entry_lock="on") as bench, anyio.create_task_group() as group:
        await bench.write("old", b"old")
        for link, fate in zip(bench.links, fates, strict=True):

            def refuse(name: str, _: object, link=link, fate=fate) -> OSError | None:
                if name == fop and fate == "disconnects":
                    link.go_down()
                    return fail(errno.ENOTCONN)
                return fail(errno.ENOSPC) if name == fop and fate == "is full" else None

            link.refuse = refuse
            if fate == "is late":
                group.start_soon(opened_when_used, ReplyGate(link, fop))
        try:
            await CHANGES[fop](bench)
            code = 0
        except OSError as error:
            code = error.errno
        await afr_of(bench).rest()
        state = [sorted(brick.image()) for brick in bench.bricks], bench.pending_counters(), lock_count(bench)
        for link in bench.links:
            link.refuse = lambda *_: None
        bench.reconnect_all()
        await anyio.wait_all_tasks_blocked()
        await heal_and_check(bench)
        return code, state, await bench.names()


async def opened_when_used(gate: ReplyGate) -> None:
    await gate.wait_for_reply()
    gate.open()


@pytest.mark.virtual_time
@pytest.mark.parametrize("fop", CHANGES)
@pytest.mark.parametrize("copies", [2, nightly(3)])
async def test_entry_fast_path_matches_general_path_under_faults(fop, copies, monkeypatch: pytest.MonkeyPatch) -> None:
    winds: list[str] = []
    wind = dir_write.wind_fast
    monkeypatch.setattr(dir_write, "wind_fast", lambda *args: winds.append(args[1]) or wind(*args))
    for fates in [(one, two, *["succeeds"] * (copies - 2)) for one in FATES for two in FATES]:
        winds.clear()
        fast = await outcome(fop, fates)
        assert fop in winds
        with monkeypatch.context() as patch:
            patch.setattr(OpenTransaction, "holds_good_copies", lambda _: False)
            assert fast == await outcome(fop, fates), fates


async def test_replies_do_not_expose_internal_pre_image_xdata() -> None:
    async with mirror(eager_entry_lock="on") as bench:
        await bench.write("old", b"old")
        moved = await bench.top.rename(bench.call, await bench.loc("old"), await bench.loc("new"))
        removed = await bench.top.unlink(bench.call, await bench.loc("new"))
        assert PRE_IMAGE_KEY not in {**(moved.xdata or {}), **(removed.xdata or {})}


async def test_rename_returns_attributes_of_up_to_date_replica() -> None:
    async with mirror(eager_entry_lock="on", read_subvolume="b0") as bench:
        await bench.write("old", b"old")
        bench.links[0].refuse = lambda fop, _: fail(errno.ENOSPC) if fop in ("writev", "ftruncate") else None
        await bench.write("old", b"much longer")

        moved = await bench.top.rename(bench.call, await bench.loc("old"), await bench.loc("new"))

        assert moved.iatt.size == len(b"much longer")


# --- rename skips the lookup of a destination that its caller found absent --------------------------------------------


def posix_mirror(directory: Path) -> Afr:
    for name in "ab":
        (directory / name).mkdir()
    return blame_mirror(
        "mirror", [Posix(name, directory=str(directory / name)) for name in "ab"], self_heal_daemon=False
    )


async def rename_to_absent(vol: volgraph.Volume, old: bytes, new: bytes) -> None:
    """Rename as a caller that found no entry at the destination."""
    top, place = vol.graph.top, Loc(parent=ROOT_GFID, name=old)
    place.gfid = (await top.lookup(Call(), place)).iatt.gfid
    await top.rename(Call(), place, Loc(parent=ROOT_GFID, name=new))


@pytest.mark.parametrize("disk", "ab")
async def test_rename_preserves_out_of_band_file_at_destination(tmp_path: Path, disk: str) -> None:
    async with volgraph.open(posix_mirror(tmp_path)) as vol:
        await vol.write_bytes("/old", b"of the volume")
        (tmp_path / disk / "new").write_bytes(b"of a person")

        await rename_to_absent(vol, b"old", b"new")

        assert (await vol.heal()).clean
        found = [await vol.read_bytes(name) for name in await vol.listdir("/")]
        assert (await vol.read_bytes("/new"), sorted(found)) == (b"of the volume", [b"of a person", b"of the volume"])


async def test_rename_replaces_destination_created_by_another_caller(tmp_path: Path) -> None:
    async with volgraph.open(posix_mirror(tmp_path)) as vol:
        await vol.mkdir("/folder")
        await vol.mkdir("/empty")
        await vol.write_bytes("/old", b"moved")
        await vol.write_bytes("/new", b"replaced")

        await rename_to_absent(vol, b"old", b"new")
        await rename_to_absent(vol, b"folder", b"empty")

        assert await vol.pending() == volgraph.HealReport()
    for disk in "ab":
        assert sorted(os.listdir(tmp_path / disk)) == [".glusterfs", "empty", "new"]
        assert (tmp_path / disk / "new").read_bytes() == b"moved"


def test_overridden_rename_disables_reliance_on_brick_side_checks() -> None:
    class CustomRename(Memory):
        def rename(self, call: Call, old: Loc, new: Loc) -> Any:
            return super().rename(call.with_xdata(None), old, new)

    assert blame_mirror("mirror", [Memory("a"), Memory("b")]).children_check_expected
    assert not blame_mirror("mirror", [Memory("a"), CustomRename("b")]).children_check_expected
