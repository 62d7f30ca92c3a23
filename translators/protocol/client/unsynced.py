"""The writes that a server has acknowledged and no fsync has covered, so that an fsync fails once if they may be lost.

A served mirror reports its own losses, but forgets them with its process. So a write counts as lost if the client has
been down since, and a brick of the volume has got a new write verifier. Below a mirror, that mirror decides instead.

A directory is tracked like a file: its writes are the changes to its entries, and its fsync is `fsyncdir`.
"""

import errno
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from volgraph.graph import Call, Gfid, ReplyFuture, host, is_outcome_unknown
from volgraph.graph.xdata import CONTENTS_KEY
from volgraph.translators.common.data_loss import ATTRIBUTE_CHANGES, FILES_MAX, changed_directories, unpack_verifiers

LOST = "a power loss on the server may have dropped changes since the last fsync"


class _Counts(NamedTuple):
    sessions: int = 0
    """The number of times that the client has come up."""
    power_losses: int = 0


def _needs_sync(fop: str, call: Call, args: Sequence[Any]) -> bool:
    """Return whether a call changes an object without making it durable."""
    if fop == "writev":
        return not (args[0].flags | args[3]) & host.O_SYNC
    if fop in ATTRIBUTE_CHANGES:
        return not call.internal or (fop.endswith("setattr") and args[1].size is not None)
    if fop == "mknod":
        return bool(call.asked(CONTENTS_KEY))
    return fop in {"truncate", "ftruncate", "fallocate", "discard", "zerofill", "copy_file_range"}


class UnsyncedFiles:
    """The files with unsynced writes, each with the counts at its first such write."""

    def __init__(self, open_files: Callable[[], Collection[Gfid]]) -> None:
        self._open_files = open_files
        self._files: dict[Gfid, _Counts] = {}
        self._evict_at = 2 * FILES_MAX
        self._now = _Counts()
        self._verifiers: Counter[bytes] = Counter()

    def came_up(self) -> None:
        self._now = self._now._replace(sessions=self._now.sessions + 1)

    def learn(self, verifiers: bytes) -> None:
        """Count a power loss if a verifier was replaced. One that only appears or vanishes is an offline brick's."""
        known, new = self._verifiers, Counter(unpack_verifiers(verifiers))
        if known - new and new - known:
            self._now = self._now._replace(power_losses=self._now.power_losses + 1)
        self._verifiers = new if new - known else known

    def follow(self, fop: str, call: Call, args: Sequence[Any], reply: ReplyFuture[Any]) -> None:
        """Track a call that was just sent, once it is acknowledged, if it needs a sync."""
        if directories := changed_directories(fop, call, args):
            self._follow_entries(directories, reply)
        if not _needs_sync(fop, call, args):
            return
        sent, target = self._now, args[2 if fop == "copy_file_range" else 0]

        def settled() -> None:
            if reply.error is None:
                self._track(reply.result().iatt.gfid if fop == "mknod" else target.gfid, sent)

        reply.when_settled(settled)

    def _follow_entries(self, directories: Sequence[Gfid], reply: ReplyFuture[Any]) -> None:
        """A change whose reply is lost counts too, because a lookup may show that it has succeeded."""
        sent = self._now

        def settled() -> None:
            if reply.error is None or (isinstance(reply.error, OSError) and is_outcome_unknown(reply.error)):
                for gfid in directories:
                    self._track(gfid, sent)

        reply.when_settled(settled)

    def follow_sync[R](self, gfid: Gfid, reply: ReplyFuture[R]) -> ReplyFuture[R]:
        """Return the reply to an fsync that was just sent, or EIO in its place if an earlier write may be lost."""
        if (first := self._files.pop(gfid, None)) is None:
            return reply
        checked: ReplyFuture[R] = ReplyFuture()

        def settled() -> None:
            if reply.error is not None:
                if getattr(reply.error, "errno", None) != errno.EIO:  # the caller may just retry
                    self._track(gfid, first)
                checked.reject(reply.error)
            elif first.sessions != self._now.sessions and first.power_losses != self._now.power_losses:
                checked.reject(OSError(errno.EIO, LOST, gfid.text))
            else:
                checked.resolve(reply.result())

        reply.when_settled(settled)
        return checked

    def _track(self, gfid: Gfid, counts: _Counts) -> None:
        self._files[gfid] = min(counts, self._files.pop(gfid, counts))
        if len(self._files) >= self._evict_at:
            for old in set(list(self._files)[:-FILES_MAX]).difference(self._open_files()):
                del self._files[old]
            self._evict_at = len(self._files) + FILES_MAX
