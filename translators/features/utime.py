"""features/utime: stamps every change with this client's time."""

import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import attrs

from volgraph.graph import FOPS, Acknowledged, Call, Changed, Fd, Loc, NewAttributes, Translator, option
from volgraph.graph.features import Features
from volgraph.graph.fops import Stamp, stamp_of, stamped
from volgraph.graph.options import boolean
from volgraph.graph.translator import FopTable


@attrs.define(eq=False)
class Utime(Translator):
    """Send this client's time with each change, so that all replicas of an object have the same timestamps.

        volume times
          type features/utime
          subvolumes mirror
        end-volume

    A GlusterFS brick stores the times that clients send, and a change without one updates no timestamp. Other clients
    then keep serving the file's old contents from their caches, and a backup that compares times misses the change. A
    spec for GlusterFS bricks therefore needs this type above its mirror, and every spec that GlusterFS generates has
    it. It has no effect on other bricks.
    """

    noatime: bool = option(boolean, default=True, help="off: reading a file updates its access time")

    def features(self, inherited: Features) -> Features:
        return inherited.only("resolve", "batched_resolve", "checked_lookup", "noop_flush", "watches", "name_watches")

    def wrap_fops(self, fops: FopTable) -> FopTable:
        """Intercept `opendir` and `readv` only if they update the atime."""
        return {} if self.noatime else {fop: partial(self._send, fop, Stamp.ATIME) for fop in ("opendir", "readv")}

    def _send(self, fop: str, stamp: int, call: Call, *args: Any, **more: Any) -> Any:
        return getattr(self.child, fop)(self._stamped(call, stamp), *args, **more)

    def _stamped(self, call: Call, stamp: int) -> Call:
        """Return the call with a timestamp.

        A call that already has one keeps it, because a client has set it. A healer (negative pid) sets times itself.
        """
        if call.stamp_flags or call.internal or not stamp:
            return call
        return stamped(call, self.seams.clock.time_ns(), stamp)

    def open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> Awaitable[Acknowledged]:
        stamp = (Stamp.CONTENTS if flags & os.O_TRUNC else 0) | (0 if self.noatime else Stamp.ATIME)
        return self.child.open(self._stamped(call, stamp), loc, flags, fd)

    def setattr(self, call: Call, loc: Loc, new: NewAttributes) -> Awaitable[Changed]:
        return self.child.setattr(self._stamped(call, _stamp_of(new)), loc, new)

    def fsetattr(self, call: Call, fd: Fd, new: NewAttributes) -> Awaitable[Changed]:
        return self.child.fsetattr(self._stamped(call, _stamp_of(new)), fd, new)


def _stamp_of(new: NewAttributes) -> int:
    return Stamp.CTIME if new.size is None else Stamp.CONTENTS


def _sending(fop: str) -> Callable[..., Any]:
    """Return the method for a fop that always updates the same timestamps."""
    stamp = stamp_of(fop)
    return lambda node, *args, **more: node._send(fop, stamp, *args, **more)


for _fop in FOPS:
    if stamp_of(_fop) and _fop not in vars(Utime):
        setattr(Utime, _fop, _sending(_fop))
