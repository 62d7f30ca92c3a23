"""A sweep case for every fop of a posix brick: the call, and a check of its effect."""

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import attrs

from tests.proofs.power_loss.failing_disk import FailingDisk
from tests.support.storage.bricks import PosixBench
from volgraph.graph import (
    ROOT_GFID,
    Call,
    Fd,
    Flock,
    Gfid,
    Loc,
    LockCommand,
    NewAttributes,
    XattropKind,
)
from volgraph.graph.xdata import MISSED_KEY, PRE_IMAGE_KEY
from volgraph.translators import Posix
from volgraph.translators.common.missed_changes import UNKNOWN, MissedChange, pack, page_of, part_of, replica_tag
from volgraph.translators.storage.changelog import XATTROP_INDEX_GFID
from volgraph.translators.storage.posix.disk.sidecar import SidecarMetadata

ONE, MINUS = b"\0\0\0\1" + bytes(8), b"\xff\xff\xff\xff" + bytes(8)
PENDING_KEY = "trusted.afr.other"


@attrs.define(eq=False)
class PopulatedBrick(PosixBench):
    """A brick with one object of each type, an open file and an open directory."""

    brick: Posix
    directory: Path
    disk: FailingDisk
    d: Gfid = attrs.field(init=False)
    f: Gfid = attrs.field(init=False)
    fd: Fd = attrs.field(init=False)
    dir_fd: Fd = attrs.field(init=False)
    new: Gfid = attrs.field(init=False)
    """The gfid for an object that a fop creates. A retry uses a different one."""

    async def fill(self) -> None:
        self.d = await self.dir(b"d")
        self.f = await self.file(b"f", b"data" * 2000, self.d)
        await self.brick.link(Call(), Loc(self.f), at(ROOT_GFID, b"second"))
        await self.brick.setxattr(Call(), Loc(self.f), {"user.a": b"a"})
        await self.symlink(b"s", b"target")
        await self.file(b"g", b"other", self.d)
        await self.dir(b"empty")
        tree = await self.dir(b"tree")
        await self.file(b"in", b"", await self.dir(b"deeper", tree))
        self.fd = await self.opened(self.f)
        self.dir_fd = Fd(self.d)
        await self.brick.opendir(Call(), Loc(self.d), self.dir_fd)
        await missed(self, ROOT_GFID, b"known")
        self.new = self.gfid()

    def creation_call(self) -> Call:
        return Call(xdata={"gfid-req": self.new, "user.made": b"so", PENDING_KEY: ONE})

    def leaked(self) -> set[int]:
        """Descriptors that are open but should be closed."""
        brick = self.brick.brick
        known = {brick.fd, brick.root_fd, brick.owner.fd, *brick.directories._open.values()}
        known.update(brick.stamps._segments.values())
        if isinstance(brick.metadata, SidecarMetadata):
            known.add(brick.metadata._log)
        return self.disk.open_fds - known - {slot.fd for slot in self.brick._open_slots}


def at(parent: Gfid, name: bytes) -> Loc:
    return Loc(parent=parent, name=name)


@attrs.frozen
class Case:
    """A fop's call, the errnos allowed when it is repeated, and a check of its effect."""

    act: Callable[[PopulatedBrick], Awaitable[Any]]
    retry_errnos: frozenset[int] = frozenset()
    effect: Callable[[PopulatedBrick], Awaitable[object]] | None = None
    """None for a fop that changes nothing."""


CASES: dict[str, Case] = {}


async def _nothing(_: PopulatedBrick) -> object:
    return True


def case(
    name: str,
    act: Callable[[PopulatedBrick], Awaitable[Any]],
    effect: Callable[[PopulatedBrick], Awaitable[object]] = _nothing,
    *retry_errnos: int,
) -> None:
    CASES[name] = Case(act, frozenset(retry_errnos), effect)


def reads(name: str, act: Callable[[PopulatedBrick], Awaitable[Any]]) -> None:
    CASES[name] = Case(act)


def exists(path: str) -> Callable[[PopulatedBrick], Awaitable[object]]:
    async def check(w: PopulatedBrick) -> object:
        return os.path.lexists(w.directory / path)

    return check


def gone(path: str) -> Callable[[PopulatedBrick], Awaitable[object]]:
    async def check(w: PopulatedBrick) -> object:
        return not os.path.lexists(w.directory / path)

    return check


def holds(path: str, start: bytes) -> Callable[[PopulatedBrick], Awaitable[object]]:
    async def check(w: PopulatedBrick) -> object:
        return (w.directory / path).read_bytes().startswith(start)

    return check


async def fully_created(w: PopulatedBrick) -> object:
    """Return whether the new object has its gfid and xattrs, and is in the heal index."""
    if (await w.brick.lookup(Call(xdata={"user.made": 1}), Loc(w.new))).xdata not in ({"user.made": b"so"}, None):
        return False
    marked = (await w.brick.getxattr(Call(), Loc(w.new), PENDING_KEY)).values[PENDING_KEY] == ONE
    return marked and w.new.text.encode() in await w.names(XATTROP_INDEX_GFID)


async def has_pending_counter(w: PopulatedBrick) -> object:
    return (await w.brick.getxattr(Call(), Loc(w.f), PENDING_KEY)).values[PENDING_KEY][
        3
    ] >= 1 and w.f.text.encode() in (await w.names(XATTROP_INDEX_GFID))


async def missed(w: PopulatedBrick, gfid: Gfid, *names: bytes) -> None:
    entries = pack(MissedChange(name, replica_tag(PENDING_KEY), UNKNOWN) for name in names)
    await w.brick.xattrop(Call(xdata={MISSED_KEY: entries}), Loc(gfid), XattropKind.ADD_ARRAY, {PENDING_KEY: ONE})


async def counted(w: PopulatedBrick) -> object:
    """Return whether the counter is set. A full disk may lose the journal entries, but never the counter."""
    return (await w.brick.getxattr(Call(), Loc(w.d), PENDING_KEY)).values[PENDING_KEY][3] >= 1


async def forgotten(w: PopulatedBrick) -> object:
    call = Call(xdata={MISSED_KEY: page_of(ROOT_GFID)})
    return (await w.brick.getxattr(call, Loc(ROOT_GFID), MISSED_KEY)).values == {MISSED_KEY: b""}


async def create(w: PopulatedBrick, flags: int = os.O_EXCL, name: bytes = b"new") -> None:
    fd = Fd()
    try:
        await w.brick.create(w.creation_call(), at(w.d, name), os.O_RDWR | flags, 0o640, 0, fd)
    finally:
        w.brick.release(fd)


async def opened(w: PopulatedBrick) -> None:
    fd = Fd(w.f)
    try:
        await w.brick.open(Call(), Loc(w.f), os.O_RDWR, fd)
    finally:
        w.brick.release(fd)


async def opened_directory(w: PopulatedBrick) -> None:
    fd = Fd(w.d)
    try:
        await w.brick.opendir(Call(), Loc(w.d), fd)
    finally:
        w.brick.release(fd)


ALL_NEW = NewAttributes(mode=0o600, uid=0, gid=12 if os.geteuid() == 0 else None, atime_ns=10**18, mtime_ns=10**18)
if os.geteuid():
    ALL_NEW.uid = None
EXISTS, MISSING = errno.EEXIST, errno.ENOENT
WITH_XDATA = Call(xdata={"list-xattr": 1, "glusterfs.open-fd-count": 1, "glusterfs.content": 1 << 20, "user.a": 1})

reads("lookup", lambda w: w.brick.lookup(WITH_XDATA, at(w.d, b"f")))
reads("lookup by gfid", lambda w: w.brick.lookup(WITH_XDATA, Loc(w.f)))
reads("lookup of a directory", lambda w: w.brick.lookup(WITH_XDATA, at(ROOT_GFID, b"d")))
reads("stat", lambda w: w.brick.stat(WITH_XDATA, Loc(w.f)))
reads("fstat", lambda w: w.brick.fstat(WITH_XDATA, w.fd))
reads("fstat anonymous", lambda w: w.brick.fstat(WITH_XDATA, Fd(w.f)))
reads("access", lambda w: w.brick.access(Call(), Loc(w.f), 4))
reads("readlink", lambda w: w.brick.readlink(Call(), at(ROOT_GFID, b"s"), 100))
reads("statfs", lambda w: w.brick.statfs(Call(), Loc(ROOT_GFID)))
reads("open", opened)
reads("opendir", opened_directory)
reads("readdir", lambda w: w.brick.readdir(Call(), w.dir_fd, 4096, 0))
reads("readdirp", lambda w: w.brick.readdirp(WITH_XDATA, w.dir_fd, 4096, 0))
reads("readdirp anonymous", lambda w: w.brick.readdirp(Call(), Fd(w.d), 4096, 0))
reads("readv", lambda w: w.brick.readv(Call(), w.fd, 100, 0))
reads("readv anonymous", lambda w: w.brick.readv(Call(), Fd(w.f), 10**6, 0))
reads("rchecksum", lambda w: w.brick.rchecksum(Call(), w.fd, 0, 100))
reads("seek", lambda w: w.brick.seek(Call(), w.fd, 0, 0))
reads("getxattr", lambda w: w.brick.getxattr(Call(), Loc(w.f), None))
reads("fgetxattr", lambda w: w.brick.fgetxattr(Call(), w.fd, "user.a"))
reads("flush anonymous", lambda w: w.brick.flush(Call(lk_owner=b"o"), Fd(w.f)))
reads("inodelk", lambda w: w.brick.inodelk(Call(lk_owner=b"o"), "d", Loc(w.f), LockCommand.SET, Flock()))
reads("fsync", lambda w: w.brick.fsync(Call(), w.fd))
reads("fsyncdir", lambda w: w.brick.fsyncdir(Call(), w.dir_fd))

case("create", create, fully_created, EXISTS)
case("create what is there", partial(create, flags=0, name=b"f"))
case(
    "mknod",
    lambda w: w.brick.mknod(w.creation_call(), at(w.d, b"new"), stat.S_IFREG | 0o644, 0, 0),
    fully_created,
    EXISTS,
)
case("mkdir", lambda w: w.brick.mkdir(w.creation_call(), at(w.d, b"new"), 0o755, 0), fully_created, EXISTS)
case(
    "symlink",
    lambda w: w.brick.symlink(Call(xdata={"gfid-req": w.new}), b"target", at(w.d, b"new"), 0),
    exists("d/new"),
    EXISTS,
)
case("link", lambda w: w.brick.link(Call(), Loc(w.f), at(w.d, b"new")), exists("d/new"), EXISTS)
case("unlink", lambda w: w.brick.unlink(Call(), at(w.d, b"g")), gone("d/g"), MISSING)
case("unlink one of two", lambda w: w.brick.unlink(Call(), at(w.d, b"f")), gone("d/f"), MISSING)
case("rmdir", lambda w: w.brick.rmdir(Call(), at(ROOT_GFID, b"empty")), gone("empty"), MISSING)
case("rmdir of a tree", lambda w: w.brick.rmdir(Call(), at(ROOT_GFID, b"tree"), 1), gone("tree"), MISSING)
case("rename", lambda w: w.brick.rename(Call(), at(w.d, b"g"), at(ROOT_GFID, b"n")), exists("n"), MISSING)
case("rename over a file", lambda w: w.brick.rename(Call(), at(w.d, b"f"), at(w.d, b"g")), gone("d/f"), MISSING)
case(
    "rename of a directory",
    lambda w: w.brick.rename(Call(), at(ROOT_GFID, b"tree"), at(w.d, b"t")),
    exists("d/t/deeper/in"),
    MISSING,
)
case(
    "rename over a directory",
    lambda w: w.brick.rename(Call(), at(ROOT_GFID, b"tree"), at(ROOT_GFID, b"empty")),
    exists("empty/deeper/in"),
    MISSING,
)
case("writev", lambda w: w.brick.writev(Call(), w.fd, b"DATA", 0), holds("second", b"DATA"))
case("writev anonymous", lambda w: w.brick.writev(Call(), Fd(w.f), b"DATA", 0), holds("second", b"DATA"))
case(
    "writev with xdata",
    lambda w: w.brick.writev(Call(xdata={"glusterfs.write-is-append": 1}), w.fd, b"DATA", 0),
    holds("second", b"DATA"),
)
case("truncate", lambda w: w.brick.truncate(Call(), Loc(w.f), 0))
case("ftruncate", lambda w: w.brick.ftruncate(Call(), w.fd, 0))
case("fallocate", lambda w: w.brick.fallocate(Call(), w.fd, 0, 0, 1 << 16))
case("discard", lambda w: w.brick.discard(Call(), w.fd, 0, 4096), holds("second", bytes(4096)))
case("zerofill", lambda w: w.brick.zerofill(Call(), w.fd, 0, 100), holds("second", bytes(100)))
case("copy_file_range", lambda w: w.brick.copy_file_range(Call(), w.fd, 4, Fd(w.f), 4096, 8))
case("setattr", lambda w: w.brick.setattr(Call(), Loc(w.f), ALL_NEW))
case("fsetattr", lambda w: w.brick.fsetattr(Call(), w.fd, ALL_NEW))
case(
    "setxattr",
    lambda w: w.brick.setxattr(Call(), Loc(w.f), {"user.b": b"b", "trusted.b": b"b", PENDING_KEY: ONE}),
    has_pending_counter,
)
case("fsetxattr", lambda w: w.brick.fsetxattr(Call(), w.fd, {PENDING_KEY: ONE}), has_pending_counter)
case("removexattr", lambda w: w.brick.removexattr(Call(), Loc(w.f), "user.a"), _nothing, errno.ENODATA)
case(
    "xattrop",
    lambda w: w.brick.xattrop(WITH_XDATA, Loc(w.f), XattropKind.ADD_ARRAY, {PENDING_KEY: ONE}),
    has_pending_counter,
)
case(
    "fxattrop",
    lambda w: w.brick.fxattrop(WITH_XDATA, w.fd, XattropKind.ADD_ARRAY, {PENDING_KEY: ONE}),
    has_pending_counter,
)
case("xattrop that says which names", lambda w: missed(w, w.d, b"one", b"two"), counted)
case("xattrop that says what a file held", lambda w: missed(w, w.f, b""))
reads(
    "getxattr of the record",
    lambda w: w.brick.getxattr(Call(xdata={MISSED_KEY: page_of(ROOT_GFID)}), Loc(ROOT_GFID), MISSED_KEY),
)
case(
    "removexattr of the record",
    lambda w: w.brick.removexattr(Call(xdata={MISSED_KEY: part_of(ROOT_GFID)}), Loc(ROOT_GFID), MISSED_KEY),
    forgotten,
)
case(
    "unlink asked for what stood there",
    lambda w: w.brick.unlink(Call(xdata={PRE_IMAGE_KEY: 1}), at(w.d, b"g")),
    gone("d/g"),
    MISSING,
)
case(
    "xattrop to zero",
    lambda w: w.brick.xattrop(Call(), Loc(ROOT_GFID), XattropKind.ADD_ARRAY, {PENDING_KEY: MINUS}),
    _nothing,
    errno.EOVERFLOW,
)
