"""A brick's record of the files whose sync has failed.

Linux marks a page clean when its writeback fails. The data stays readable until the page is evicted, and the next sync
succeeds without writing it. So neither a checksum nor a later sync shows that the disk has such a file.

Until the file is rewritten or emptied, the brick lists it in the dirty index, reports `SYNC_FAILED_KEY` with it, and
fails every sync by which a mirror would take it for durable.
"""

from __future__ import annotations

import errno

from volgraph.graph import Call, Gfid
from volgraph.graph.xdata import SYNC_FAILED_KEY, Rewrite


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

    def confirm_all(self) -> None:
        """Conclude a successful sync of every object. Raise EIO if some file may still not be on the disk."""
        if self.files:
            raise OSError(errno.EIO, "an earlier sync failed, and no heal has rewritten all files since")

    def confirm(self, call: Call, gfid: Gfid) -> None:
        """Conclude a mirror's successful sync. Raise an error if it proves nothing, because an earlier one has failed.

        A healer gets EBADMSG, after which those of earlier releases empty the copy and fill it again.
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
