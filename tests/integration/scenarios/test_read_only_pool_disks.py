"""Linux has made a disk of a pool read-only. `drain` copies its files to the other disks."""

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import HangingDisk
from tests.support.cluster import pool_admin
from tests.support.rules import blame_mirror
from tests.support.scenarios.file_clock import advance_file_clock
from tests.support.status import findings, health_of
from tests.support.storage.disk_faults import seams_with, wait_for_state
from volgraph.admin import admin_of
from volgraph.graph import ROOT_GFID, Call, Loc, State, Translator
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Locks, Posix, Unify
from volgraph.translators.cluster.unify.intents import Intent, write_intent
from volgraph.translators.storage.posix.disk.diagnose import CHANGING_CALLS, CHANGING_FLAGS

FILES = {f"/d/{number}": b"%d" % number * 3000 for number in range(6)}


class ReadOnlyPoolDisk(HangingDisk):
    """Fails changes to one disk with EROFS.

    Files that start with `bad` are unreadable. The other disks accept `changes_left` changes, and then fail.
    """

    refuses, bad, changes_left = True, b"", float("inf")

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        changes = name in CHANGING_CALLS or (name == "open" and args[1] & CHANGING_FLAGS)
        if changes and not self._is_below(args, kwargs):
            self.changes_left -= 1
            if self.changes_left < 0:
                raise OSError(errno.EPERM, "killed")
        elif changes and self.refuses:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        if self.bad and name.startswith("pread") and os.pread(args[0], len(self.bad), 0) == self.bad:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return call(*args, **kwargs)


def pool(disks: str = "ab") -> Unify:
    children = [Posix(name, directory=os.path.abspath(name)) for name in disks]
    return Unify("pool", children, namespace=Posix("n", directory=os.path.abspath("n")), scheduler="rr")


@pytest.fixture(autouse=True)
def filled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All files are on `a`."""
    monkeypatch.chdir(tmp_path)
    for name in "abn":
        os.mkdir(name)
    with volgraph.open_sync(pool("a")) as vol:
        vol.mkdir("/d")
        for name, data in FILES.items():
            write_in_place(vol, name, data)
    with volgraph.open_sync(pool()) as vol:
        vol.listdir("/d")


@contextmanager
def failing(disks: str = "ab", **how: Any) -> Iterator[Any]:
    disk = ReadOnlyPoolDisk("a")
    with volgraph.open_sync(pool(disks), seams=seams_with(disk)) as vol:
        vars(disk).update(how)
        yield vol


def drain_a(vol: Any) -> dict[str, str]:
    """Drain `a`. Return the reason for each file that was not moved."""
    return {each.path.decode(): each.why for each in vol._portal.call(admin_of(vol.graph).drain, "a").left}


def contents(vol: Any) -> dict[str, bytes]:
    return {f"/d/{name}": vol.read_bytes(f"/d/{name}") for name in vol.listdir("/d")}


def assert_clean_after_repair(expected: dict[str, bytes]) -> None:
    with volgraph.open_sync(pool()) as vol:
        assert contents(vol) == expected
        assert vol._portal.call(admin_of(vol.graph).check) == []
    assert os.listdir("a/d") == []


def test_drain_rescues_files_with_links_and_attributes() -> None:
    with volgraph.open_sync(pool("a")) as vol:
        vol.link("/d/0", "/second")
        vol.symlink("d/1", "/link")
        vol.setxattr("/d/2", "user.tag", b"red")
        before = vol.stat("/d/2")
    with failing() as vol:
        lines = [each.line for each in vol._portal.call(health_of, vol.graph).commands]
        assert "volgraph drain SPEC a" in lines
        assert drain_a(vol) == {}
        assert "volgraph drain SPEC a" not in [each.line for each in vol._portal.call(health_of, vol.graph).commands]
    shutil.rmtree("a")
    with volgraph.open_sync(pool("b")) as vol:
        assert contents(vol) == FILES
        assert (vol.stat("/second").st_ino, vol.stat("/second").st_nlink) == (vol.stat("/d/0").st_ino, 2)
        assert vol.read_bytes("/link") == FILES["/d/1"]
        assert (vol.getxattr("/d/2", "user.tag"), vol.stat("/d/2").st_mtime_ns) == (b"red", before.st_mtime_ns)
        assert vol._portal.call(health_of, vol.graph).verdict == "healthy"


class Transforming(Translator):
    """Overrides a fop, as a cipher would."""

    def readv(self, call: Call, fd: Any, size: int, offset: int, flags: int = 0) -> Any:
        return self.child.readv(call, fd, size, offset, flags)


@pytest.mark.parametrize(("between", "is_rescued"), [(Locks, True), (Transforming, False)])
def test_rescue_bypasses_only_pass_through_translators(between: type[Translator], is_rescued: bool) -> None:
    disk, other, names = (Posix(f"disk-{name}", directory=os.path.abspath(name)) for name in "abn")
    spec = Unify("pool", [between("a", [disk]), Locks("b", [other])], namespace=names)
    with volgraph.open_sync(spec, seams=seams_with(ReadOnlyPoolDisk("a"))) as vol:
        assert (("rescuable", "pool") in findings(vol.health())) == is_rescued
        if is_rescued:
            assert drain_a(vol) == {}
        else:
            with pytest.raises(OSError) as caught:
                drain_a(vol)
            assert caught.value.errno == errno.ENOTCONN
    assert len(os.listdir("b/d")) == (len(FILES) if is_rescued else 0)


def test_changes_around_rescue_survive_return_of_the_disk() -> None:
    expected = dict(FILES)
    with failing() as vol:
        vol.rename("/d/0", "/d/renamed")
        vol.unlink("/d/1")
        vol.chmod("/d/2", 0o600)
        assert drain_a(vol) == {}
        vol.write_bytes("/d/renamed", b"later")
        vol.unlink("/d/3")
        vol.rename("/d/4", "/d/5")
    expected |= {"/d/renamed": b"later", "/d/5": FILES["/d/4"]}
    assert_clean_after_repair({name: data for name, data in expected.items() if name[3:] not in "0134"})
    assert os.stat("b/d/2").st_mode & 0o777 == 0o600


def test_drain_lists_files_it_cannot_rescue() -> None:
    Path("a/d/by-hand").write_text("a stray")
    with failing(bad=FILES["/d/3"]) as vol:
        left = drain_a(vol)
        assert left.keys() == {"/d/3", "/d/by-hand"}
        assert "cannot read it" in left["/d/3"]
        assert ("drained", "pool") not in findings(vol._portal.call(health_of, vol.graph))
    assert sorted(os.listdir("b/d")) == [*"01245"]
    with volgraph.open_sync(pool()) as vol:
        assert contents(vol) == FILES


def test_drain_rescues_disk_that_turns_read_only_while_open() -> None:
    disk = ReadOnlyPoolDisk("a")
    disk.refuses = False
    with volgraph.open_sync(pool(), seams=seams_with(disk)) as vol:
        assert contents(vol) == FILES
        disk.refuses = True
        assert drain_a(vol) == {}
        assert contents(vol) == FILES
    assert_clean_after_repair(FILES)


def test_rescue_refuses_rolled_back_disk() -> None:
    os.system("cp -a a old")
    with volgraph.open_sync(pool()) as vol:
        write_in_place(vol, "/d/0", b"later")
    os.rename("a", "right")
    os.rename("old", "a")
    with failing() as vol, pytest.raises(OSError, match="rolled back"):
        drain_a(vol)
    assert os.listdir("b/d") == []


def test_rescue_is_refused_for_pool_below_a_mirror() -> None:
    os.mkdir("other")

    def mirrored_pool() -> Afr:
        return blame_mirror("mirror", [pool(), Posix("other", directory=os.path.abspath("other"))])

    with volgraph.open_sync(mirrored_pool()) as vol:
        vol.heal(accept="other")
    with (
        volgraph.open_sync(mirrored_pool(), seams=seams_with(ReadOnlyPoolDisk("a"))) as vol,
        pytest.raises(OSError) as caught,
    ):
        drain_a(vol)
    assert caught.value.errno == errno.ENOTCONN


@pytest.mark.nightly
@pytest.mark.parametrize("then", ["again", "repaired"])
def test_rescue_interrupted_at_any_change_can_be_resumed(then: str) -> None:
    with volgraph.open_sync(pool()) as vol:
        for name in list(FILES)[1:]:
            vol.unlink(name)
    os.system("mkdir start && cp -a a b n start")
    for changes in count():
        with failing(changes_left=changes) as vol:
            try:
                is_done = not drain_a(vol)
            except OSError:
                is_done = False
            vol.graph.seams.blocking.disk.changes_left = float("inf")
        with failing() if then == "again" else volgraph.open_sync(pool()) as vol:
            assert drain_a(vol) == {}, changes
        assert_clean_after_repair({"/d/0": FILES["/d/0"]})
        if is_done:
            break
        os.system("rm -r a b n && cp -a start/* .")
    assert changes > 20


def test_erofs_during_rename_takes_disk_down_and_drain_succeeds() -> None:
    disk = ReadOnlyPoolDisk("a")
    disk.refuses = False
    with volgraph.open_sync(top := pool(), seams=seams_with(disk)) as vol:
        for name in ("/d/x", "/d/y"):
            write_in_place(vol, name, b"new")
        (on_b,), (on_a,) = os.listdir("b/d"), {*"xy"} & {*os.listdir("a/d")}
        vol.unlink(f"/d/{on_a}")
        disk.refuses = True
        vol.rename(f"/d/{on_b}", "/d/0")  # the old file cannot be removed
        vol._portal.call(wait_for_state, top.children[0], State.DOWN)
    with failing() as vol:
        assert drain_a(vol) == {}
    assert_clean_after_repair(FILES | {"/d/0": b"new"})


@pytest.mark.parametrize("is_made", [True, False])
def test_interrupted_create_does_not_block_drain(is_made: bool) -> None:
    with volgraph.open_sync(top := pool()) as vol:
        loc = Loc(parent=vol._portal.call(gfid_of, top, b"d"), name=b"0")
        gfid = vol._portal.call(gfid_of, top, b"0", loc.parent)
        vol._portal.call(write_intent, top.members, gfid, Intent.of(loc))
    if not is_made:
        os.unlink("a/d/0")
    with failing() as vol:
        assert drain_a(vol) == {}
    assert_clean_after_repair({name: data for name, data in FILES.items() if is_made or name != "/d/0"})


async def gfid_of(top: Unify, name: bytes, parent: Any = ROOT_GFID) -> Any:
    return (await top.lookup(Call(), Loc(parent=parent, name=name))).iatt.gfid


def rescued_changed_and_lost() -> None:
    with failing() as vol:
        assert drain_a(vol) == {}
        write_in_place(vol, "/d/0", b"x" * 3000)
        write_in_place(vol, "/d/1", b"later")
        vol.rename("/d/1", "/d/renamed")
    shutil.rmtree("b")
    os.mkdir("b")


def test_outdated_rescued_file_is_unreadable_until_check_reports_it() -> None:
    rescued_changed_and_lost()
    with volgraph.open_sync(top := pool()) as vol:
        vol._portal.call(pool_admin.accept, top, "b")
        assert vol.read_bytes("/d/2") == FILES["/d/2"]
        for name in ("/d/0", "/d/renamed"):
            with pytest.raises(OSError, match="old version"):
                vol.read_bytes(name)
        found = vol._portal.call(admin_of(vol.graph).check)
        assert sorted((each.kind, each.path) for each in found) == [("older", b"/d/0"), ("older", b"/d/renamed")]
        assert vol.read_bytes("/d/renamed") == FILES["/d/1"]
        assert ("drained", "pool") not in findings(vol._portal.call(health_of, vol.graph))


def test_second_drain_rescues_only_unchanged_files() -> None:
    rescued_changed_and_lost()
    os.mkdir("c")
    with failing("abc") as vol:
        assert ["b, which is offline" in why for why in drain_a(vol).values()] == [True] * len(FILES)
        vol._portal.call(pool_admin.accept, vol.graph.top, "b")
        left = drain_a(vol)
        assert left.keys() == {"/d/0", "/d/renamed"}
        assert all("old version" in why for why in left.values())
        assert vol.read_bytes("/d/2") == FILES["/d/2"]


def test_check_reports_edits_on_repaired_disk() -> None:
    with failing() as vol:
        assert drain_a(vol) == {}
        vol.unlink("/d/1")
    advance_file_clock()
    for name in ("a/d/0", "a/d/1"):
        Path(name).write_text("precious")
    with volgraph.open_sync(pool()) as vol:
        found = vol._portal.call(admin_of(vol.graph).check)
    assert sorted((each.kind, each.path) for each in found) == [("double", b"/d/0"), ("stray", b"/d/1")]


def test_drain_does_not_mistake_editor_backup_for_replaced_file() -> None:
    os.rename("a/d/0", "a/d/0~")
    Path("a/d/0").write_text("new")
    with failing() as vol:
        assert "copy it from the disk to a safe place" in drain_a(vol)["/d/0"]
    assert "0" not in os.listdir("b/d")
