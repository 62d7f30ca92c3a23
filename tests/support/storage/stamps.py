"""Create stamped files on a brick, and query them for out-of-band edits."""

import os

from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Loc, NewAttributes, Translator
from volgraph.graph.xdata import DRIFT_KEY
from volgraph.translators.storage.posix.fops.attr_ops import INLINE_MAX

MIRROR = Call(client="mirror")
OTHER = Call(client="other")
ASK = Call(client="observer", xdata={DRIFT_KEY: 1})
AFR_KEYS = {"trusted.afr.dirty": bytes(12)}
GFID = Gfid(bytes(range(1, 17)))
NAME = Loc(parent=ROOT_GFID, name=b"f")
LONG = INLINE_MAX + 4096
"""A change of this length runs on a thread."""


async def create(brick: Translator, call: Call = MIRROR) -> Fd:
    fd = Fd(GFID, os.O_RDWR)
    await brick.create(call.with_xdata({"gfid-req": GFID}), NAME, os.O_RDWR | os.O_EXCL, 0o644, 0, fd)
    await brick.writev(call, fd, b"data", 0)
    return fd


async def old_file(brick: Translator, call: Call = MIRROR, size: int = 4) -> None:
    """Create a closed file with an mtime that any write changes."""
    brick.release(await create(brick, call))
    await brick.setattr(call, Loc(GFID), NewAttributes(size=size, mtime_ns=10**18))


async def drift(brick: Translator) -> object:
    replies = await brick.stat(ASK, Loc(GFID)), await brick.fstat(ASK, Fd(GFID)), await brick.lookup(ASK, NAME)
    (value,) = {(reply.xdata or {}).get(DRIFT_KEY) for reply in replies}
    return value
