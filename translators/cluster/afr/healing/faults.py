"""Containment of unexpected exceptions in the healer.

Such an exception concerns one object or one step. It must not terminate the process that has the volume open: a mount
would disappear, and later writes would land on the file system below it. So it becomes an error of that heal, with a
one-line message for the operator and the traceback in the log.
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import extract_tb

from volgraph.graph.lazy_attrs import define, field

from .healing import NotNow, SplitBrain

log = logging.getLogger("volgraph.afr")


@define(eq=False)
class Faults:
    """Reports the unexpected exceptions of one healer."""

    _mirror: str
    _traced: set[str] = field(init=False, factory=set)
    """The errors whose traceback has been logged. The same one may recur for a million files."""

    def tell(self, fault: Exception, what: object) -> str:
        """Log an exception that kept `what` from being healed, and return a one-line message.

        The message must not contain a comma, because callers join such messages with commas.
        """
        *_, place = extract_tb(fault.__traceback__)
        line = f"a fault of volgraph: {type(fault).__name__} at {os.path.basename(place.filename)}:{place.lineno}"
        trace = None if line in self._traced else fault
        self._traced.add(line)
        log.error("%s: %s is not healed: %s", self._mirror, what, line, exc_info=trace)
        return line

    @contextmanager
    def as_errors(self, what: object) -> Iterator[None]:
        """Convert unexpected exceptions to EIO."""
        try:
            yield
        except (OSError, NotNow, SplitBrain):
            raise
        except Exception as fault:
            raise OSError(errno.EIO, self.tell(fault, what)) from fault
