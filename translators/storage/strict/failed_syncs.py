"""A brick's record of the files whose sync has failed.

Linux marks a page clean when its writeback fails. The data stays readable until the page is evicted, and the next sync
succeeds without writing it. So neither a checksum nor a later sync shows that the disk has such a file.

Until the file is rewritten or emptied, the brick lists it in the dirty index, reports `SYNC_FAILED_KEY` with it, and
fails every sync by which a mirror would take it for durable.
"""

import errno

from volgraph.graph import ROOT_GFID, Call, Gfid
from volgraph.graph.xdata import STRICT_KEY, SYNC_FAILED_KEY, Rewrite

from .parking import Request


def rewrite_step(call: Call) -> object:
    """Return the `Rewrite` step that an fsync announces, or None. Only a healer may announce one."""
    return call.asked(SYNC_FAILED_KEY) if call.internal else None


class FailedSyncs:
    """The record in memory. A subclass stores it."""

    def __init__(self) -> None:
        self.files: set[Gfid] = set()
        self._rewriting: set[Gfid] = set()
        """The files whose rewrite has begun since their last failure."""

    def add(self, gfid: Gfid) -> None:
        self._rewriting.discard(gfid)
        self.files.add(gfid)

    def discard(self, gfid: Gfid) -> None:
        self._rewriting.discard(gfid)
        self.files.discard(gfid)

    def report(self, call: Call, gfid: Gfid) -> dict[str, int]:
        """Return what the xdata of a reply about an object says of failed syncs."""
        if gfid == ROOT_GFID and call.asked(STRICT_KEY) == Request.SYNC_ALL:
            return {SYNC_FAILED_KEY: len(self.files)}
        return {SYNC_FAILED_KEY: 1} if gfid in self.files else {}

    def confirm(self, call: Call, gfid: Gfid) -> None:
        """Conclude a mirror's successful sync. Raise an error if it proves nothing, because an earlier one has failed.

        A healer gets EBADMSG.
        """
        step = rewrite_step(call)
        if gfid not in self.files or step == Rewrite.CONTINUE:
            return
        if step == Rewrite.BEGIN:
            self._rewriting.add(gfid)
        elif step == Rewrite.END and gfid in self._rewriting:
            self.discard(gfid)
        else:
            code = errno.EBADMSG if call.internal and step is None else errno.EIO
            raise OSError(code, "an earlier sync failed, and no heal has rewritten the file since", gfid.text)
