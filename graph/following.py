"""The data that `Following` nodes take and return: the lag of an off-site copy, restore requests and their reports."""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import TypeAlias

from ._attrs import define, field, frozen


@frozen
class Lag:
    """How far an asynchronous copy is behind its volume."""

    target: str
    """Where the copy is: a URL, or the name of a volume of the spec."""
    in_sync: bool
    """Whether the copy is known to have every change. It is false after a failure, even if nothing is waiting."""
    seconds: float = 0.0
    """The age of the oldest change that the copy lacks, or of the first in a series of failed rounds."""
    bytes: int = 0
    """The size of the files that are waiting."""
    objects: int = 0
    """The number of files, directories and deletions that are waiting."""
    history_bytes: int = 0
    """The size of the replaced and deleted files that the copy still has."""


@frozen
class RestoreRequest:
    """What to restore from an asynchronous copy. The default is the whole volume."""

    path: bytes = b""
    """The file or directory tree, relative to the root. It is empty for the whole volume."""
    overwrite: bool = False
    """Replace the files that exist and differ."""
    take_over: bool = True
    """After a complete restore of the whole volume, make this volume the owner of the target."""
    anyway: bool = False
    """Take the target over even if something was not restored."""


class RestoreOutcome(StrEnum):
    """What happened to an object that was not simply restored."""

    UNVERIFIED = "unverified"
    """The file was restored, but the index has no checksum for this version."""
    PARTIAL = "partial"
    """The object was restored without its owner or one of its extended attributes."""
    EXISTS = "exists"
    """The volume has a different object at this path, which was left as it is."""
    FAILED = "failed"


@frozen
class RestoreNote:
    outcome: RestoreOutcome
    path: bytes
    reason: str


NOTES_MAX = 1000


@define
class RestoreReport:
    """The result of a restore, or its progress so far."""

    restored: int = 0
    bytes: int = 0
    unchanged: int = 0
    """The number of objects that the volume already had."""
    missed: int = 0
    """The number of objects and index segments that were not restored."""
    is_owner: bool = False
    """Whether the target belongs to this volume now."""
    took_over: bool = False
    notes: list[RestoreNote] = field(factory=list)
    """At most `NOTES_MAX` for objects that were restored, and as many for those that were not."""


RestoreProgress: TypeAlias = Callable[[RestoreReport], object]
