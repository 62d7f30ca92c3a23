"""Simulate a client that is killed after a given number of fops."""

import errno
from collections.abc import Container

import attrs

from volgraph.graph import FOPS
from volgraph.testing.sweeps.injection import OK, Fate, Moment, failing


@attrs.define
class FopBudget:
    """The number of fops that a client may still send. Pass `decide` to the `FaultInjector` above each brick."""

    left: int | None = None
    """None means no limit. It is negative once a fop has been refused."""
    counted: Container[str] = FOPS
    """The fops that count against `left`. Once it is used up, every fop fails."""

    def decide(self, moment: Moment) -> Fate:
        if self.left is None:
            return OK
        if self.left <= 0 or moment.fop in self.counted:
            self.left -= 1
        return failing(errno.ENOTCONN) if self.left < 0 else OK
