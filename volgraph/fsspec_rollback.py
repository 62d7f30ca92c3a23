"""Transaction rollback. Whatever cannot be undone is reported with a recovery command and retried later."""

from __future__ import annotations

import errno
import logging
import os
from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import PurePosixPath
from typing import TypeAlias

from .fsspec_files import Held
from .fsspec_removed import Moved, Removed

Change: TypeAlias = Held | Removed

log = logging.getLogger("volgraph")

NEEDLESS_MAX = 10
"""How many leftover hidden files a message lists. Files that need restoring are always listed."""
AGAIN = (
    "This program tries again with each call on the volume. If it ends before, type the commands in this order, but"
    " first move away whatever has taken one of these names."
)
DONE = "The transaction is taken back now: what was to be tried again needs no command."


def take_back(changes: deque[Change]) -> OSError | None:
    """Undo changes, newest first. Those that fail stay in `changes`; return the first error, or None."""
    failed: OSError | None = None
    left: deque[Change] = deque()
    hidden = set[str]()
    try:
        while changes:
            each = changes[-1]
            try:
                if hidden and any(_lies_in(path, hidden) for path in _paths(each)):  # it would falsely succeed
                    left.appendleft(each)
                else:
                    each.discard()
            except OSError as error:
                failed = failed or error
                left.appendleft(each)
                if isinstance(each, Removed) and not each.displaced:
                    hidden.update(_paths(each))
            changes.pop()
    finally:
        changes.extend(left)
    return failed


def _paths(change: Change) -> tuple[str, ...]:
    return (change.path, change.temp) if isinstance(change, Moved) else (change.path,)


def _lies_in(path: str, tops: set[str]) -> bool:
    return path in tops or any(str(above) in tops for above in PurePosixPath(path).parents)


def put_off(changes: Iterable[Change]) -> str:
    """Schedule changes to be undone by the next call on their volume. Return a message for the user."""
    left = [each for each in changes if isinstance(each, Held | Removed)]
    again = [each for each in left if not _is_displaced(each) and not each.volume.closed]
    for each in left:
        each.leave()  # recovering from the outage may need a spec edit
    for shared in {each.shared for each in again}:
        shared.before_each_call(partial(_try_again, deque(each for each in again if each.shared is shared)))
    return "\n".join([_told(left), *[AGAIN] * bool(again)])


def _try_again(changes: deque[Change]) -> bool:
    """Retry a rollback. Return False if the volume is still unreachable."""
    failed = take_back(changes)
    if failed is not None and failed.errno == errno.ENOTCONN and not any(each.volume.closed for each in changes):
        return False
    log.warning("%s", _told(list(changes)) if changes else DONE)
    return True


def _is_displaced(change: Change) -> bool:
    return isinstance(change, Removed) and bool(change.displaced)


def _told(changes: list[Change]) -> str:
    written = [each for each in reversed(changes) if isinstance(each, Held)]
    removed = [line for each in reversed(changes) if isinstance(each, Removed) for line in _ways_back(each)]
    return "\n".join(["The transaction could not be taken back in full:", *needless(written), *removed])


def needless(changes: list[Held] | list[Removed]) -> Iterator[str]:
    """Yield message lines about leftover hidden files that only waste space."""
    for each in changes[:NEEDLESS_MAX]:
        command = each.shared.words.command("rm", "-rf" if isinstance(each, Removed) else "-f", path=each.temp)
        yield f"  a hidden copy of {each.path} is not needed: {command}"
    if len(changes) > NEEDLESS_MAX:
        yield f"  nor are {len(changes) - NEEDLESS_MAX:,} more, each beside its place"


def _ways_back(removed: Removed) -> Iterator[str]:
    def moving(old: str, new: str) -> str:
        words = removed.shared.words
        return words.command("mv", f"{words.name}:{old}", path=new)

    mark, state = os.urandom(3).hex(), "moved" if isinstance(removed, Moved) else "hidden"
    for old, path in removed.displaced.items():
        yield f"  the old {path} stays {state}, as its name is taken; to get it: {moving(old, f'{path}.old-{mark}')}"
    if not removed.displaced:
        path = removed.path
        if removed.is_directory:  # `mv` would move the old one into it
            yield f"  if the folder {path} was made anew, move it away: {moving(path, f'{path}.new-{mark}')}"
        yield f"  {path} stays {state}; to get it back: {moving(removed.temp, path)}"
