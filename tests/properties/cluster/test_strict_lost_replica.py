"""With `strict-writes`, a call survives the loss of one replica: a is stale, and b fails at each request in turn."""

import errno
from itertools import count, product

import anyio
import pytest

from tests.support.cases import nightly_except
from tests.support.cluster.strict_healing import new_stores, strict_volume
from volgraph.testing import OK, REPLY_LOST, REQUEST_LOST, failing, run, short
from volgraph.testing.in_place import write_in_place
from volgraph.translators.storage.strict.parking import RECEIPT_KEY

FILES = {"/d/f": b"old", "/d/g": b"linked", "/d/h": b"replaced"}


async def create(vol):
    async with vol.open("/d/n", "x") as file:
        await file.write(b"new")


async def concurrent_writes(file):
    async with anyio.create_task_group() as tasks:
        for offset in range(3):
            tasks.start_soon(file.pwrite, b"N", 2 * offset)


CALLS = {
    "writes": lambda vol, file, log: concurrent_writes(file),
    "append": lambda vol, file, log: log.write(b"+"),
    "truncate": lambda vol, file, log: file.truncate(1),
    "fsync": lambda vol, file, log: file.fsync(),
    "chmod": lambda vol, file, log: vol.chmod("/d/f", 0o601),
    "utime": lambda vol, file, log: vol.utime("/d/f", (5, 5)),
    "setxattr": lambda vol, file, log: vol.setxattr("/d/f", "user.k", b"v"),
    "create": lambda vol, file, log: create(vol),
    "mkdir": lambda vol, file, log: vol.mkdir("/d/n"),
    "link": lambda vol, file, log: vol.link("/d/f", "/e/n"),
    "unlink": lambda vol, file, log: vol.unlink("/d/g"),
    "rmdir": lambda vol, file, log: vol.rmdir("/d/s"),
    "rename": lambda vol, file, log: vol.rename("/d/g", "/d/h"),
    "move": lambda vol, file, log: vol.rename("/d/s", "/e/n"),
}
NEEDS_SPACE = ("writev", "create", "mknod", "mkdir", "link", "rename", "setxattr", "fsetxattr", "fsync")
FAULTS = {
    "request lost": lambda moment: REQUEST_LOST,
    "reply lost": lambda moment: REPLY_LOST,
    "dead disk": lambda moment: OK if moment.fop == "inodelk" else failing(errno.EIO),
    "full disk": lambda moment: failing(errno.ENOSPC) if moment.fop in NEEDS_SPACE else OK,
}
IN_CI = [
    *product(["writes", "chmod", "mkdir", "rmdir"], ["request lost"]),
    *product(["append", "utime", "create", "unlink", "move"], ["reply lost"]),
    *product(["truncate", "fsync", "setxattr", "link", "rename"], ["dead disk"]),
    *product(CALLS, ["full disk"]),
]


async def leave_a_stale(s, has_objects=True):
    await s.cut("" if has_objects else "a")
    await s.vol.makedirs("/d/s")
    await s.vol.mkdir("/e")
    await s.vol.write_bytes("/d/f", b"ancient")
    await s.cut("a")
    for path, data in FILES.items():
        await write_in_place(s.vol, path, data)
    await s.vol.link("/d/g", "/e/g")
    await s.cut("")


async def contents(vol):
    found = {"xattrs": await vol.listxattr("/d/f"), "has mtime": (await vol.stat("/d/f")).st_mtime == 5}
    for path in [f"{parent}/{name}" for parent in ("/d", "/e") for name in await vol.listdir(parent)]:
        mode = (await vol.stat(path)).st_mode
        found[path] = mode, await (vol.listdir if mode & 0o40000 else vol.read_bytes)(path)
    return found


def trial(call, fault, first, has_objects):
    """Return the number of requests to b, and what a and b serve afterwards."""

    async def main():
        async with strict_volume() as s:
            await leave_a_stale(s, has_objects)
            async with s.vol.open("/d/f", "r+") as file, s.vol.open("/d/f", "a") as log:
                requests = count()
                s.links["b"].watch(lambda moment: fault(moment) if next(requests) >= first else OK)
                await call(s.vol, file, log)
                s.links["b"].watch(None)
            await s.cut("c")
            found = await contents(s.vol)
            await s.cut("")
            assert (await s.vol.heal()).clean
            assert s.tree("a") == s.tree("b") == s.tree("c")
            return next(requests), found

    return run(main, seed=first).value


@pytest.mark.parametrize(
    ("has_objects", "step"), [(True, 3), *(pytest.param(each, 1, marks=pytest.mark.soak) for each in (True, False))]
)
@pytest.mark.parametrize(("call", "fault"), nightly_except(product(CALLS, FAULTS), ci=IN_CI))
def test_call_succeeds_and_is_applied_once(call, fault, has_objects, step):
    requests, expected = trial(CALLS[call], lambda _: OK, 0, has_objects)
    assert requests
    for first in [0] if fault == "full disk" else range(list(FAULTS).index(fault) % step, requests, step):
        assert trial(CALLS[call], FAULTS[fault], first, has_objects)[1] == expected, first


@pytest.mark.parametrize("call", ["append", "create", "mkdir", "setxattr", "move"])
@pytest.mark.parametrize("offline", ["", "a"])
def test_change_that_fits_on_no_majority_fails_and_leaves_everything_readable(call, offline):
    async def main():
        async with strict_volume() as s:
            await leave_a_stale(s)
            before = await contents(s.vol)
            await s.cut(offline)
            async with s.vol.open("/d/f", "a") as log:
                for name in "ab":
                    s.links[name].watch(FAULTS["full disk"])
                with pytest.raises(OSError, match="No space"):
                    await CALLS[call](s.vol, log, log)
            assert await contents(s.vol) == before

    run(main, seed=1)


def test_short_write_on_one_of_two_current_copies_is_completed():
    async def main():
        async with strict_volume() as s:
            await leave_a_stale(s)
            async with s.vol.open("/d/f", "r+") as file:
                s.links["b"].watch(lambda moment: short(2) if moment.fop == "writev" else OK)
                assert (await s.afr.writev(s.afr.replicas.own_call(), file._fd, b"longer", 0)).count == 6
            assert s.tree("a")["/d/f"] == s.tree("c")["/d/f"] == b"longer"

    run(main, seed=1)


def test_second_fsync_on_the_same_disk_does_not_hide_the_failure_of_the_first():
    async def main():
        async with strict_volume() as s, s.vol.open("/f", "w") as file:
            await s.cut("a")
            await file.write(b"data")
            fates = iter([failing(errno.EIO)])
            s.links["b"].watch(lambda moment: next(fates, OK) if moment.fop == "fsync" else OK)
            with pytest.raises(OSError, match="Input/output"):
                await file.fsync()

    run(main, seed=1)


def test_append_succeeds_although_the_full_disk_refuses_its_receipt():
    async def main():
        async with strict_volume() as s:
            await leave_a_stale(s)
            xattrop = s.bricks["b"].xattrop

            def refuse_receipt(call, loc, kind, values):
                if RECEIPT_KEY in values:
                    raise OSError(errno.ENOSPC, "no space")
                return xattrop(call, loc, kind, values)

            s.bricks["b"].xattrop = refuse_receipt
            s.refuse("b", "writev", errno.ENOSPC)
            async with s.vol.open("/d/f", "a") as log:
                await log.write(b"+")
            assert [s.tree(name)["/d/f"] for name in "abc"] == [b"old+", b"old", b"old+"]

    run(main, seed=1)


def test_append_is_rolled_back_if_one_of_the_last_three_of_five_replicas_is_full():
    async def main():
        async with strict_volume(new_stores("abcde")) as s:
            await s.vol.write_bytes("/f", b"old")
            await s.cut("ab")
            s.refuse("d", "writev", errno.ENOSPC)
            async with s.vol.open("/f", "a") as log:
                with pytest.raises(OSError, match="No space"):
                    await log.write(b"+")
            assert await s.vol.read_bytes("/f") == b"old"

    run(main, seed=1)
