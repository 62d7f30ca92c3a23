"""A buggy translator below a mirror: errors identify the bug, and nothing hangs."""

import os
from types import SimpleNamespace

import anyio
import attrs
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph import Translator
from volgraph.graph import ROOT_LOC, Call, Fd, Flock, Loc, LockCommand, LockType
from volgraph.testing import run
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory
from volgraph.translators.cluster.distribute.locks import layout_lock, locked


@attrs.define(eq=False)
class Buggy(Translator):
    """Has a bug in the fop `at`: it raises `before` or `after` its child's reply, or has `no return`."""

    at: str = ""
    how: str = "before"

    async def relay(self, fop, *args):
        how = self.how if fop.__name__ == self.at else ""
        if how == "before":
            raise KeyError("oops")
        reply = await super().relay(fop, *args)
        if how == "after":
            raise KeyError("oops")
        return None if how == "no return" else reply


class SyncBuggy(Buggy):
    def relay(self, fop, *args):
        if fop.__name__ != self.at:
            return Translator.relay(self, fop, *args)
        if self.how == "after":
            Translator.relay(self, fop, *args)
        raise KeyError("oops")


class DelegatingBuggy(Buggy):
    def relay(self, fop, *args):
        return super().relay(fop, *args)


def mirror_over(kind, stores=None, **bug):
    disks = [Memory(name, **({"store": stores[name]} if stores else {})) for name in "abc"]
    return blame_mirror("m", [kind("x", disks[:1], **bug), *disks[1:]]), disks


@pytest.mark.parametrize(
    ("kind", "how", "message"),
    [
        (Buggy, "no return", "x: lookup of Buggy returned None"),
        (Buggy, "before", "x: relay of Buggy raised KeyError: 'oops'"),
        (SyncBuggy, "before", "x: relay of SyncBuggy raised KeyError: 'oops'"),
    ],
)
def test_lookup_bug_is_reported_immediately_without_accept_hint(kind, how, message, caplog):
    async def main():
        top, disks = mirror_over(kind)
        async with volgraph.open(top) as volume:
            await volume.write_bytes("/f", b"hello")
        top, _ = mirror_over(kind, {disk.name: disk.store for disk in disks}, at="lookup", how=how)
        began = anyio.current_time()
        async with volgraph.open(top) as volume:
            assert anyio.current_time() - began < 1
            assert await volume.read_bytes("/f") == b"hello"
            assert message in top.kept_out["x"]
            assert "volgraph accept" not in top.kept_out["x"]
            await anyio.sleep(10)

    run(main, seed=0)
    assert [message in record.getMessage() for record in caplog.records if record.exc_info] == [True]


@pytest.mark.parametrize("at", ["lookup", "setxattr", "fsyncdir"])
def test_new_mirror_startup_error_names_the_buggy_translator(at, caplog):
    async def main():
        began = anyio.current_time()
        with pytest.raises(OSError, match="x: relay of Buggy raised KeyError"):
            async with volgraph.open(mirror_over(Buggy, at=at)[0]):
                pass
        assert anyio.current_time() - began < 1

    run(main, seed=0)


@pytest.mark.parametrize("kind", [Buggy, SyncBuggy, DelegatingBuggy])
@pytest.mark.parametrize("at", ["finodelk", "entrylk"])
def test_bug_in_transaction_lock_call_does_not_block_next_change(kind, at):
    async def change(volume, name):
        async with await volume.open("/f", "r+") as file:
            await file.write(name.encode())
        await volume.mkdir("/d/dir")

    async def main():
        top, disks = mirror_over(kind, how="after")
        top.eager_entry_lock = False
        async with volgraph.open(top) as volume:
            await volume.write_bytes("/f", b"old")
            await volume.mkdir("/d")
            await anyio.sleep(10)
            top.children[0].at = at
            with pytest.raises(KeyError):
                await change(volume, "one")
            top.children[0].at = ""
            await anyio.sleep(10)
            assert [disk.locks.held for disk in disks] == [0, 0, 0]
            with anyio.fail_after(10):
                await write_in_place(volume, "/f", b"two")

    run(main, seed=0)


@pytest.mark.parametrize("at", ["inodelk", "lk"])
def test_application_lock_hitting_bug_is_released_on_all_replicas(at):
    async def main():
        top, disks = mirror_over(Buggy, how="after")
        call, node = Call(lk_owner=b"owner"), top.children[0]
        async with volgraph.open(top) as volume:
            await volume.write_bytes("/f", b"old")
            await anyio.sleep(10)
            fd = Fd((await top.lookup(call, Loc(parent=ROOT_LOC.gfid, name=b"f"))).iatt.gfid, os.O_RDWR)
            await top.open(call, Loc(fd.gfid), os.O_RDWR, fd)
            node.at = at
            with pytest.raises(KeyError):
                await getattr(top, at)(call, *([fd] if at == "lk" else ["mine", ROOT_LOC]), LockCommand.SET, Flock())
            assert [disk.locks.held for disk in disks] == [0, 0, 0]

    run(main, seed=0)


def test_unlock_hitting_bug_still_reaches_the_brick():
    async def main():
        disk, call = Memory("a"), Call(lk_owner=b"owner")
        node = Buggy("x", [disk])
        async with volgraph.open(node):
            await node.inodelk(call, "mine", ROOT_LOC, LockCommand.SET, Flock())
            node.at = "inodelk"
            with pytest.raises(KeyError):
                await node.inodelk(call, "mine", ROOT_LOC, LockCommand.SET, Flock(LockType.UNLOCK))
            assert disk.locks.held == 0

    run(main, seed=0)


def test_distribute_releases_other_locks_when_one_hits_bug():
    async def main():
        top, disks = mirror_over(Buggy)
        async with volgraph.open(top):
            top.children[0].at = "inodelk"
            children = SimpleNamespace(tasks=top.tasks, own_call=top.replicas.own_call)
            with pytest.raises(KeyError):
                async with locked(children, *(layout_lock(child, ROOT_LOC.gfid) for child in top.children)):
                    pass
            await anyio.sleep(1)
            assert [disk.locks.held for disk in disks] == [0, 0, 0]

    run(main, seed=0)
