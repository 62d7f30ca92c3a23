"""Combine the outcomes of a fop that was sent to several children into one reply."""

from __future__ import annotations

import errno
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

from volgraph.graph import Outcome, Space, fail

R = TypeVar("R")


def first_error(outcomes: Iterable[Outcome[Any]]) -> OSError | None:
    """Return the error to report for a change that failed on some nodes, or None. ENOTCONN takes precedence."""
    errors = [outcome.error for outcome in outcomes if outcome.error is not None]
    return min(errors, key=lambda error: error.errno != errno.ENOTCONN, default=None)


def reply_of_all(outcomes: Sequence[Outcome[R]]) -> R:
    """Return the first reply if the fop succeeded on every node. Otherwise raise `first_error`."""
    error = first_error(outcomes)
    if error is not None:
        raise error
    reply = outcomes[0].value
    assert reply is not None
    return reply


def total_space(outcomes: Sequence[Outcome[Space]]) -> Space:
    """Return the total space of the children that replied, in the block size of the first of them.

    If none replied, raise `first_error`, or ENOTCONN if there is no error.
    """
    spaces = [outcome.value for outcome in outcomes if outcome.value is not None]
    if not spaces:
        raise first_error(outcomes) or fail(errno.ENOTCONN)
    unit = spaces[0].frsize or 1

    return Space(
        bsize=spaces[0].bsize,
        frsize=unit,
        blocks=sum(space.blocks * space.frsize for space in spaces) // unit,
        bfree=sum(space.bfree * space.frsize for space in spaces) // unit,
        bavail=sum(space.bavail * space.frsize for space in spaces) // unit,
        files=sum(space.files for space in spaces),
        ffree=sum(space.ffree for space in spaces),
        favail=sum(space.favail for space in spaces),
        fsid=spaces[0].fsid,
        flag=spaces[0].flag,
        namemax=min(space.namemax for space in spaces),
    )
