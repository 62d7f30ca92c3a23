"""State shared between the pytest plugin and the searches.

It holds the command-line options, which override a test's own arguments, and the findings of the current test. The
module imports nothing, so that the plugin loads on any system.
"""

from __future__ import annotations

replay = ""
of_search = 0
"""Which of a test's searches to replay, counting from 1. The value 0 selects all of them."""
seed: int | None = None
scenes: int | None = None
"""The number of cases to try."""

begun = 0
"""The number of searches that the current test has started."""
found: object = None
"""The current test's latest story or report with a violation. `play` and `sweep` return these without raising."""


def begin_search() -> bool:
    """Count a new search. Return False if it must be skipped because a different search is being replayed."""
    global begun
    begun += 1
    return not replay or of_search in (0, begun)
