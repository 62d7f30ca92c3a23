"""Nameless files: those whose last name was removed out of band, and whose handle still holds their space.

A brick keeps them, so that a unify can restore a file that was deleted by mistake. The unify decides when they can go.
Both requests address the virtual xattr `NAMELESS_KEY` of the root, and have a gfid under the same key in their xdata:

- getxattr returns a page: the gfid at which to continue (null at the end), then the files from the given gfid on.
- removexattr removes that file if it is nameless and not open, and otherwise does nothing.
"""

import errno
import struct
from collections.abc import Iterable

import anyio.lowlevel
from attrs import frozen

from volgraph.graph import NULL_GFID, ROOT_LOC, Call, Gfid, Translator, fail
from volgraph.graph.xdata import NAMELESS_KEY

_FILE = struct.Struct(">16sQqI")


@frozen
class Nameless:
    gfid: Gfid
    size: int
    mtime_ns: int


def encode_page(files: Iterable[Nameless], resume_at: Gfid) -> bytes:
    return resume_at + b"".join(_FILE.pack(each.gfid, each.size, *divmod(each.mtime_ns, 10**9)) for each in files)


def requested_gfid(call: Call) -> Gfid:
    """Return the gfid of a request. Raise EINVAL if it has none."""
    gfid = call.asked(NAMELESS_KEY)
    if not isinstance(gfid, bytes) or len(gfid) != len(NULL_GFID):
        raise fail(errno.EINVAL, NAMELESS_KEY)
    return Gfid(gfid)


async def list_nameless(brick: Translator, call: Call) -> list[Nameless]:
    """Return the nameless files of a brick. Raise ENODATA or EOPNOTSUPP if it does not list them."""
    files, start = list[Nameless](), NULL_GFID
    while True:
        reply = await brick.getxattr(call.with_xdata({NAMELESS_KEY: start}), ROOT_LOC, NAMELESS_KEY)
        page = bytes(reply.values.get(NAMELESS_KEY, b""))
        if len(page) % _FILE.size != len(NULL_GFID):
            raise fail(errno.EBADMSG, NAMELESS_KEY)
        resume_at, records = Gfid(page[: len(NULL_GFID)]), _FILE.iter_unpack(page[len(NULL_GFID) :])
        files += [Nameless(Gfid(gfid), size, seconds * 10**9 + ns) for gfid, size, seconds, ns in records]
        if resume_at <= start:
            return files
        start = resume_at
        await anyio.lowlevel.checkpoint()  # bricks may reply synchronously


async def remove_nameless(brick: Translator, call: Call, gfid: Gfid) -> None:
    await brick.removexattr(call.with_xdata({NAMELESS_KEY: gfid}), ROOT_LOC, NAMELESS_KEY)
