"""Faults of the healer itself: exceptions that it does not expect.

Such a fault is about one object, or one step. It must not end the program that has the volume open: a mounted folder
would be gone, and what programs write next would land on the disk below it. So a fault becomes an error of that heal.
People get one line, and the log has the traceback.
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
    """Tells the faults of one healer."""

    _mirror: str
    _traced: set[str] = field(init=False, factory=set)
    """The faults of which the log has the traceback. The same one may meet a million files."""

    def tell(self, fault: Exception, what: object) -> str:
        """Log a fault, by which `what` was not healed. Returns the line for people. It must contain no comma: callers
        join such lines by commas."""
        *_, place = extract_tb(fault.__traceback__)
        line = f"a fault of volgraph: {type(fault).__name__} at {os.path.basename(place.filename)}:{place.lineno}"
        trace = None if line in self._traced else fault
        self._traced.add(line)
        log.error("%s: %s is not healed: %s", self._mirror, what, line, exc_info=trace)
        return line

    @contextmanager
    def as_errors(self, what: object) -> Iterator[None]:
        """Raise EIO in place of a fault."""
        try:
            yield
        except (OSError, NotNow, SplitBrain):
            raise
        except Exception as fault:
            raise OSError(errno.EIO, self.tell(fault, what)) from fault
