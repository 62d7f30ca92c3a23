"""Changes of several small files, which a heal repairs together."""

import os

from volgraph.graph import ROOT_GFID, Fd, Gfid, Loc, Translator
from volgraph.testing.sweeps.invariants import Value
from volgraph.testing.sweeps.operations import CALL, NEW, OLD, Operation

FILES = {b"file-%d" % number: Gfid(bytes([number] * 16)) for number in (1, 2, 3)}


async def make(top: Translator, data: bytes) -> None:
    for name, gfid in FILES.items():
        fd = Fd(gfid, os.O_RDWR)
        place = Loc(parent=ROOT_GFID, name=name)
        await top.create(CALL.with_xdata({"gfid-req": gfid}), place, os.O_RDWR, 0o644, 0, fd)
        await top.writev(CALL, fd, data, 0)
        await top.flush(CALL, fd)
        top.release(fd)


async def old_files(top: Translator) -> Fd:
    await make(top, OLD)
    return Fd()


async def no_files(top: Translator) -> Fd:
    return Fd()


async def make_all(top: Translator, fd: Fd) -> object:
    return await make(top, NEW)


async def write_all(top: Translator, fd: Fd) -> object:
    """The new contents are shorter, so a heal must truncate."""
    for gfid in FILES.values():
        one = Fd(gfid, os.O_RDWR)
        await top.open(CALL, Loc(gfid), one.flags, one)
        await top.ftruncate(CALL, one, len(NEW))
        await top.writev(CALL, one, NEW, 0)
        await top.flush(CALL, one)
        top.release(one)
    return None


async def contents(top: Translator) -> Value:
    """Return the joined contents of the files, or None if none exists."""
    found = list[bytes]()
    for name in FILES:
        try:
            gfid = (await top.lookup(CALL, Loc(parent=ROOT_GFID, name=name))).iatt.gfid
            found.append(bytes((await top.readv(CALL, Fd(gfid), 4096, 0)).data))
        except FileNotFoundError:
            continue
    return b",".join(found) if found else None


def three(data: bytes) -> bytes:
    return b",".join([data] * len(FILES))


WRITE_THREE = Operation("writev to three files", old_files, write_all, contents, three(OLD), three(NEW))
MAKE_THREE = Operation("create and writev of three files", no_files, make_all, contents, None, three(NEW))
