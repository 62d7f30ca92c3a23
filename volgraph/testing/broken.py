"""The exception that a search raises when it finds a violation."""

from __future__ import annotations


class Broken(AssertionError):
    """A guarantee was violated. `story` describes the failure, and `replay` is the text that reproduces it."""

    __module__ = "volgraph.testing"  # the public import path, which failure reports show

    def __init__(self, story: str, replay: str, call: str) -> None:
        """`call` is Python source that reproduces the failure."""
        super().__init__(f"{story}\nreplay: {call}")
        self.story = story
        self.replay = replay
