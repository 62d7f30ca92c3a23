"""Nameless files: those whose last name was removed out of band, and whose handle still holds their space.

A brick keeps them, so that a unify can restore a file that was deleted by mistake. The unify decides when they can go.
Both requests address the virtual xattr `NAMELESS_KEY` of the root, and have a gfid under the same key in their xdata:

- getxattr returns a page: the gfid at which to continue (null at the end), then the files from the given gfid on.
- removexattr removes that file if it is nameless and not open, and otherwise does nothing.

On a nameless file itself, getxattr of `NAMELESS_KEY` returns a page with only that file.

A file is also nameless if a deduplicator has replaced its handle with a link to another file.
"""

import errno
import struct
from collections.abc import Iterable

import anyio.lowlevel
from attrs import frozen

from volgraph.graph import NULL_GFID, ROOT_LOC, Call, Gfid, Loc, Translator, Xattrs, fail
from volgraph.graph.errors import ABSENT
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


def _decode_page(reply: Xattrs) -> tuple[list[Nameless], Gfid]:
    page = bytes(reply.values.get(NAMELESS_KEY, b""))
    if len(page) % _FILE.size != len(NULL_GFID):
        raise fail(errno.EBADMSG, NAMELESS_KEY)
    resume_at, records = Gfid(page[: len(NULL_GFID)]), _FILE.iter_unpack(page[len(NULL_GFID) :])
    return [Nameless(Gfid(gfid), size, seconds * 10**9 + ns) for gfid, size, seconds, ns in records], resume_at


async def find_nameless(brick: Translator, call: Call, gfid: Gfid) -> Nameless | None:
    """Return a file if the brick reports it as nameless. None does not imply that it has a name."""
    try:
        files, _ = _decode_page(await brick.getxattr(call, Loc(gfid), NAMELESS_KEY))
    except OSError as error:
        if error.errno not in (*ABSENT, errno.ENODATA, errno.EOPNOTSUPP):
            raise
        return None
    return next(iter(files), None)


async def list_nameless(brick: Translator, call: Call) -> list[Nameless]:
    """Return the nameless files of a brick. Raise ENODATA or EOPNOTSUPP if it does not list them."""
    files, start = list[Nameless](), NULL_GFID
    while True:
        reply = await brick.getxattr(call.with_xdata({NAMELESS_KEY: start}), ROOT_LOC, NAMELESS_KEY)
        page, resume_at = _decode_page(reply)
        files += page
        if resume_at <= start:
            return files
        start = resume_at
        await anyio.lowlevel.checkpoint()  # bricks may reply synchronously


async def remove_nameless(brick: Translator, call: Call, gfid: Gfid) -> None:
    await brick.removexattr(call.with_xdata({NAMELESS_KEY: gfid}), ROOT_LOC, NAMELESS_KEY)
