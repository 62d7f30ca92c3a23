"""Every kind of change to contents and directory entries, for the fault sweeps of afr. The kit has only three."""

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from functools import partial

import attrs

from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Loc, ParentDown, Translator, Xdata
from volgraph.graph.features import InlineFile
from volgraph.testing.sweeps.invariants import Value
from volgraph.testing.sweeps.operations import (
    APPEND,
    APPEND_ALL,
    CALL,
    CREATE,
    FILE,
    FILE_GFID,
    HEAD,
    NAME,
    NEW,
    NEW_OFFSET,
    OLD,
    PATH,
    WRITE_ALL,
    WRITEV,
    WRITTEN,
    Look,
    Operation,
    Perform,
    Prepare,
    a_file,
    contents,
    gfid_at,
    nothing,
    of_contents,
    write,
)

OTHER_GFID = Gfid(bytes(range(16, 32)))


# --- changes to file contents -----------------------------------------------------------------------------------------


async def write_and_leave(top: Translator, fd: Fd) -> object:
    """Write without flushing or closing."""
    return await top.writev(CALL, fd, NEW, NEW_OFFSET)


async def write_twice(top: Translator, fd: Fd) -> object:
    """Make the same write twice. The second reuses the lock and the pre-op of the first."""
    await top.writev(CALL, fd, NEW, NEW_OFFSET)
    await top.writev(CALL, fd, NEW, NEW_OFFSET)
    return await top.flush(CALL, fd)


async def write_and_fsync(top: Translator, fd: Fd) -> object:
    await top.writev(CALL, fd, NEW, NEW_OFFSET)
    return await top.fsync(CALL, fd)


async def write_and_stop(top: Translator, fd: Fd) -> object:
    """Write, then shut down cleanly, which runs the delayed work first."""
    reply = await top.writev(CALL, fd, NEW, NEW_OFFSET)
    top.notify(ParentDown(top))
    return reply


async def open_and_truncate(top: Translator, fd: Fd) -> object:
    again = Fd(FILE_GFID, os.O_RDWR | os.O_TRUNC)
    return await top.open(CALL, FILE, again.flags, again)


async def create_and_truncate(top: Translator, fd: Fd) -> object:
    """Call `create` with O_TRUNC on an existing file, which opens and truncates it."""
    found = Fd(FILE_GFID, os.O_RDWR)
    requesting = CALL.with_xdata({"gfid-req": OTHER_GFID})
    return await top.create(requesting, PATH, os.O_RDWR | os.O_TRUNC, 0o644, 0, found)


async def write_and_flush_twice(top: Translator, fd: Fd) -> object:
    """Write and flush twice. The flush unlocks and clears the dirty flag, so the second write is a new transaction."""
    await write(top, fd)
    return await write(top, fd)


def once(change: Callable[[Translator, Fd], Awaitable[object]]) -> Perform:
    """Return a `Perform` that calls one fop and then flushes the file."""

    async def perform(top: Translator, fd: Fd) -> object:
        await change(top, fd)
        return await top.flush(CALL, fd)

    return perform


def by_path(change: Callable[[Translator], Awaitable[object]]) -> Perform:
    async def perform(top: Translator, fd: Fd) -> object:
        return await change(top)

    return perform


WRITE_AND_LEAVE = of_contents("writev and leave", write_and_leave, WRITTEN, dies=True)
WRITE_AND_REST = of_contents("writev and rest", write_and_leave, WRITTEN)
WRITE_AND_STOP = of_contents("writev and stop", write_and_stop, WRITTEN)
WRITE_TWICE = of_contents("writev twice", write_twice, WRITTEN)
WRITE_AND_FLUSH_TWICE = of_contents(
    "writev and flush twice", write_and_flush_twice, WRITTEN, locks_again=True, twice=True
)
FSYNC = of_contents("writev and fsync", write_and_fsync, WRITTEN)
FTRUNCATE = of_contents("ftruncate", once(lambda top, fd: top.ftruncate(CALL, fd, 4)), OLD[:4])
TRUNCATE = of_contents("truncate", by_path(lambda top: top.truncate(CALL, FILE, 4)), OLD[:4])
FALLOCATE = of_contents("fallocate", once(lambda top, fd: top.fallocate(CALL, fd, 0, HEAD + 8, 16)), OLD + bytes(8))
DISCARD = of_contents(
    "discard", once(lambda top, fd: top.discard(CALL, fd, HEAD + 4, 4)), OLD[:-12] + bytes(4) + OLD[-8:]
)
ZEROFILL = of_contents("zerofill", once(lambda top, fd: top.zerofill(CALL, fd, HEAD + 12, 8)), OLD[:-4] + bytes(8))
OPEN_TRUNCATING = of_contents("open with O_TRUNC", open_and_truncate, b"")
CREATE_TRUNCATING = of_contents("create of a file that is there, with O_TRUNC", create_and_truncate, b"", twice=True)
CHANGES_OF_CONTENTS = (
    *(WRITEV, WRITE_AND_LEAVE, WRITE_AND_REST, WRITE_AND_STOP, WRITE_TWICE, WRITE_AND_FLUSH_TWICE, WRITE_ALL),
    *(APPEND, APPEND_ALL, FSYNC),
    *(FTRUNCATE, TRUNCATE, FALLOCATE, DISCARD, ZEROFILL, OPEN_TRUNCATING, CREATE_TRUNCATING),
)


# --- changes to directory entries -------------------------------------------------------------------------------------


HERE, THERE, MOVED, REPLACED = (Gfid(bytes([number]) * 16) for number in range(2, 6))
SECOND_NAME = Loc(parent=ROOT_GFID, name=b"second")
REGULAR, DIRECTORY, FIFO = stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755, stat.S_IFIFO | 0o600


def requesting(gfid: Gfid, more: Xdata | None = None) -> Call:
    return CALL.with_xdata({"gfid-req": gfid, **(more or {})})


async def two_names(top: Translator, places: tuple[Loc, Loc] = (PATH, SECOND_NAME)) -> Value:
    """Return the first byte of the gfid at each of the two names, with `-` for a missing entry."""
    gfids = [await gfid_at(top, place) for place in places]
    return b"".join(gfid[:1] if gfid else b"-" for gfid in gfids)


async def a_directory(top: Translator) -> Fd:
    await top.mkdir(requesting(OTHER_GFID), PATH, 0o755, 0)
    return Fd()


async def a_full_directory(top: Translator) -> Fd:
    await a_directory(top)
    await top.mknod(requesting(FILE_GFID), Loc(parent=OTHER_GFID, name=b"inside"), REGULAR, 0, 0)
    return Fd()


async def two_files(top: Translator) -> Fd:
    await top.mknod(requesting(OTHER_GFID), SECOND_NAME, REGULAR, 0, 0)
    return await a_file(top)


async def a_file_of_two_names(top: Translator) -> Fd:
    fd = await a_file(top)
    await top.link(CALL, Loc(FILE_GFID), SECOND_NAME)
    return fd


async def create_found(top: Translator, fd: Fd) -> object:
    """Call `create` on an existing file, which opens it. The requested mode and gfid are ignored."""
    return await top.create(requesting(OTHER_GFID), PATH, os.O_RDWR, 0o600, 0, Fd(FILE_GFID, os.O_RDWR))


async def create_new_only(top: Translator, fd: Fd) -> object:
    flags = os.O_RDWR | os.O_EXCL
    return await top.create(requesting(OTHER_GFID), PATH, flags, 0o600, 0, Fd(OTHER_GFID, flags))


async def make_two(top: Translator, fd: Fd) -> object:
    """Create two entries in the same directory, one after the other."""
    await top.mknod(requesting(MOVED), PATH, REGULAR, 0, 0)
    return await top.mkdir(requesting(REPLACED), SECOND_NAME, 0o755, 0)


async def make_and_stop(top: Translator, fd: Fd) -> object:
    """Create a file, then shut down cleanly, which runs the delayed work first."""
    reply = await top.mknod(requesting(OTHER_GFID), PATH, REGULAR, 0, 0)
    top.notify(ParentDown(top))
    return reply


async def make_and_unlink(top: Translator, fd: Fd) -> object:
    await top.mknod(requesting(OTHER_GFID), PATH, REGULAR, 0, 0)
    return await top.unlink(CALL, Loc(OTHER_GFID, ROOT_GFID, NAME))


async def unlink_and_make(top: Translator, fd: Fd) -> object:
    """Replace the object at a name with a different one."""
    await top.unlink(CALL, Loc(FILE_GFID, ROOT_GFID, NAME))
    return await top.mknod(requesting(OTHER_GFID), PATH, REGULAR, 0, 0)


def making(name: str, make: Callable[[Translator], Awaitable[object]]) -> Operation:
    return Operation(name, nothing, by_path(make), partial(gfid_at, place=PATH), None, OTHER_GFID)


MKNOD = making("mknod", lambda top: top.mknod(requesting(OTHER_GFID), PATH, FIFO, 0, 0))
MAKE_WHOLE = Operation(
    "mknod with contents",
    nothing,
    by_path(lambda top: top.mknod(requesting(OTHER_GFID, InlineFile(OLD).xdata), PATH, REGULAR, 0, 0)),
    contents,
    None,
    OLD,
)
MKDIR = making("mkdir", lambda top: top.mkdir(requesting(OTHER_GFID), PATH, 0o755, 0))
SYMLINK = making("symlink", lambda top: top.symlink(requesting(OTHER_GFID), b"target", PATH, 0))
LINK = Operation(
    "link",
    a_file,
    by_path(lambda top: top.link(CALL, Loc(FILE_GFID), SECOND_NAME)),
    partial(gfid_at, place=SECOND_NAME),
    None,
    FILE_GFID,
)
UNLINK = Operation(
    "unlink",
    a_file,
    by_path(lambda top: top.unlink(CALL, Loc(FILE_GFID, ROOT_GFID, NAME))),
    partial(gfid_at, place=PATH),
    FILE_GFID,
    None,
)
RMDIR = Operation(
    "rmdir",
    a_directory,
    by_path(lambda top: top.rmdir(CALL, Loc(OTHER_GFID, ROOT_GFID, NAME))),
    partial(gfid_at, place=PATH),
    OTHER_GFID,
    None,
)


@attrs.frozen
class Renaming:
    """A rename of the object `MOVED`, which replaces `REPLACED` if `over` is set. `look` inspects both names."""

    old: Loc
    new: Loc
    mode: int
    over: bool

    async def prepare(self, top: Translator) -> Fd:
        for gfid, name in ((HERE, b"here"), (THERE, b"there")):
            await top.mkdir(requesting(gfid), Loc(parent=ROOT_GFID, name=name), 0o755, 0)
        await self._make(top, MOVED, self.old)
        if self.over:
            await self._make(top, REPLACED, self.new)
        return Fd()

    async def _make(self, top: Translator, gfid: Gfid, place: Loc) -> None:
        if stat.S_ISDIR(self.mode):
            await top.mkdir(requesting(gfid), place, 0o755, 0)
        else:
            await top.mknod(requesting(gfid), place, self.mode, 0, 0)

    async def perform(self, top: Translator, fd: Fd) -> object:
        return await top.rename(CALL, self.old, self.new)

    async def look(self, top: Translator) -> Value:
        return await two_names(top, (self.old, self.new))

    def named(self, name: str) -> Operation:
        before = MOVED[:1] + (REPLACED[:1] if self.over else b"-")
        return Operation(f"rename of {name}", self.prepare, self.perform, self.look, before, b"-" + MOVED[:1])


OLD_PLACE, NEW_PLACE = Loc(parent=HERE, name=b"old"), Loc(parent=HERE, name=b"new")
ELSEWHERE = Loc(parent=THERE, name=b"new")
RENAMES_WITHIN = (
    Renaming(OLD_PLACE, NEW_PLACE, REGULAR, over=False).named("a file"),
    Renaming(OLD_PLACE, NEW_PLACE, REGULAR, over=True).named("a file over another"),
    Renaming(OLD_PLACE, NEW_PLACE, DIRECTORY, over=False).named("a directory"),
    Renaming(OLD_PLACE, NEW_PLACE, DIRECTORY, over=True).named("a directory over an empty one"),
)
RENAMES_ELSEWHERE = (
    Renaming(OLD_PLACE, ELSEWHERE, REGULAR, over=False).named("a file to another directory"),
    Renaming(OLD_PLACE, ELSEWHERE, REGULAR, over=True).named("a file over another elsewhere"),
    Renaming(OLD_PLACE, ELSEWHERE, DIRECTORY, over=False).named("a directory to another directory"),
)
RENAMES = (*RENAMES_WITHIN, *RENAMES_ELSEWHERE)


def refused(name: str, code: int, prepare: Prepare, perform: Perform, look: Look, gfids: Value) -> Operation:
    """Return an operation that must fail with errno `code` and change nothing."""
    return Operation(name, prepare, perform, look, gfids, gfids, refusal=code)


def dying(operation: Operation) -> Operation:
    return attrs.evolve(operation, name=f"{operation.name} and leave", dies=True)


CREATE_FOUND = Operation(
    "create of a file that is there", a_file, create_found, partial(gfid_at, place=PATH), FILE_GFID, FILE_GFID
)
UNLINK_ONE_OF_TWO = Operation(
    "unlink of one of two names",
    a_file_of_two_names,
    by_path(lambda top: top.unlink(CALL, Loc(FILE_GFID, ROOT_GFID, NAME))),
    two_names,
    FILE_GFID[:1] * 2,
    b"-" + FILE_GFID[:1],
)
MAKE_AND_STOP = Operation("mknod and stop", nothing, make_and_stop, partial(gfid_at, place=PATH), None, OTHER_GFID)
MAKE_TWO = Operation(
    *("mknod, then mkdir beside it", nothing, make_two, two_names, b"--", MOVED[:1] + REPLACED[:1]),
    between=(MOVED[:1] + b"-",),
    locks_again=True,
    twice=True,
)
MAKE_AND_UNLINK = Operation(
    *("mknod, then unlink", nothing, make_and_unlink, partial(gfid_at, place=PATH), None, None),
    between=(OTHER_GFID,),
    locks_again=True,
    twice=True,
)
UNLINK_AND_MAKE = Operation(
    *("unlink, then mknod", a_file, unlink_and_make, partial(gfid_at, place=PATH), FILE_GFID, OTHER_GFID),
    between=(None,),
    locks_again=True,
    twice=True,
)
REFUSED = (
    refused(
        *("create, exclusive, of a file that is there", errno.EEXIST, a_file, create_new_only),
        *(partial(gfid_at, place=PATH), FILE_GFID),
    ),
    refused(
        *("link over a file", errno.EEXIST, two_files),
        by_path(lambda top: top.link(CALL, Loc(FILE_GFID), SECOND_NAME)),
        *(two_names, FILE_GFID[:1] + OTHER_GFID[:1]),
    ),
    refused(
        *("rmdir of a full directory", errno.ENOTEMPTY, a_full_directory),
        by_path(lambda top: top.rmdir(CALL, Loc(OTHER_GFID, ROOT_GFID, NAME))),
        *(partial(gfid_at, place=PATH), OTHER_GFID),
    ),
)
CHANGES_OF_NAMES = (
    *(CREATE, CREATE_FOUND, MKNOD, MAKE_WHOLE, MKDIR, SYMLINK, LINK, UNLINK, UNLINK_ONE_OF_TWO, RMDIR, *RENAMES),
    *(MAKE_AND_STOP, MAKE_TWO, MAKE_AND_UNLINK, UNLINK_AND_MAKE, *REFUSED),
    *(dying(CREATE), dying(MAKE_WHOLE), dying(UNLINK), dying(RENAMES_WITHIN[1]), dying(RENAMES_ELSEWHERE[1])),
)
