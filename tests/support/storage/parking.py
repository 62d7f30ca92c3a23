"""Drives one brick as a mirror with strict-writes does."""

import stat
from collections.abc import Awaitable

from volgraph.graph import ROOT_GFID, Call, Entry, Fd, Gfid, Loc, Translator, XattropKind, Xattrs
from volgraph.graph.xdata import CONTENTS_KEY, STRICT_KEY
from volgraph.translators.storage.strict.parking import PARKING_GFID, RECORD_KEY, CopyState, Request

INTERNAL = Call(client="mirror", pid=-6, lk_owner=b"mirror")
STRICT = INTERNAL.with_xdata({STRICT_KEY: 0, RECORD_KEY: 0})
FORCED = INTERNAL.with_xdata(Request.FORCE.xdata)
SYNCED = Request.SYNC_BEFORE | Request.SYNC_AFTER
A, B, C, D = (Gfid(bytes([number]) * 16) for number in (0xA, 0xB, 0xC, 0xD))
KINDS = ("file", "directory", "symlink", "fifo")


def at(name: bytes, parent: Gfid = ROOT_GFID) -> Loc:
    return Loc(parent=parent, name=name)


async def make(brick: Translator, kind: str, gfid: Gfid, loc: Loc, call: Call = INTERNAL) -> None:
    xdata = {"gfid-req": gfid, RECORD_KEY: b"born", **(call.xdata or {})}
    if kind == "file":
        await brick.mknod(call.with_xdata({**xdata, CONTENTS_KEY: b"contents"}), loc, stat.S_IFREG | 0o644, 0, 0)
    elif kind == "directory":
        await brick.mkdir(call.with_xdata(xdata), loc, 0o777, 0)
    elif kind == "symlink":
        await brick.symlink(call.with_xdata(xdata), b"target", loc, 0)
    else:
        await brick.mknod(call.with_xdata(xdata), loc, stat.S_IFIFO | 0o644, 0, 0)


async def state(brick: Translator, gfid: Gfid) -> CopyState:
    return CopyState.unpack((await brick.lookup(STRICT, Loc(gfid))).xdata[STRICT_KEY])


async def record(brick: Translator, gfid: Gfid) -> bytes | None:
    return (await brick.lookup(STRICT, Loc(gfid))).xdata.get(RECORD_KEY)


def stamp(brick: Translator, gfid: Gfid, request: Request = SYNCED) -> Awaitable[Xattrs]:
    call = INTERNAL.with_xdata(request.xdata)
    return brick.xattrop(call, Loc(gfid), XattropKind.GET_AND_SET, {RECORD_KEY: b"stamped"})


async def entries(brick: Translator, directory: Gfid = PARKING_GFID) -> list[Entry]:
    fd, found = Fd(directory), []
    await brick.opendir(INTERNAL, Loc(directory), fd)
    try:
        while page := (await brick.readdirp(STRICT, fd, 300, found[-1].offset if found else 0)).entries:
            found += page
    finally:
        brick.release(fd)
    return found
