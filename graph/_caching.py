"""A `cached_property` that is safe in a forked child."""

import functools
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from functools import cached_property as cached_property  # noqa: TID251
else:

    class cached_property(functools.cached_property):  # noqa: TID251
        """Takes no lock, as from Python 3.12. A forked child could inherit the lock from a thread that it lacks."""

        def __init__(self, function: Any) -> None:
            super().__init__(function)
            self.lock = nullcontext()
