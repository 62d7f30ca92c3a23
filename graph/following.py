"""The data that `Following` nodes take and return: the lag of an off-site copy, restore requests and their reports."""

from collections.abc import Callable
from enum import StrEnum

from attrs import define, field, frozen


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
    """Replace the files that exist and differ. One whose contents the target lacks is saved as a conflict copy."""
    take_over: bool = True
    """After a complete restore of the whole volume, make this volume the owner of the target."""
    anyway: bool = False
    """Take the target over even if the result is not whole."""
    as_of: float | None = None
    """Restore the last state that the copy had at this time, in seconds since the epoch."""
    to: bytes | None = None
    """The directory, relative to the root, that receives `path` instead of its parent. This implies no takeover."""
    check: bool = False
    """Write nothing. Read and verify every version at or below `path`."""


@frozen
class RestorePoint:
    """A state of a directory tree, or a version of a file, that an asynchronous copy can restore."""

    time: float
    """When the copy recorded it, in seconds since the epoch. As `as_of`, this selects it."""
    files: int
    bytes: int
    changed: int
    """The number of file versions that were added since the previous point."""
    pending: int = 0
    """For a tree: the number of changes of the volume that had not been sent yet. It is 0 for a complete state."""
    until: float | None = None
    """For a file: when this version was replaced or removed, if it was."""


class RestoreOutcome(StrEnum):
    """What happened to an object that was not simply restored."""

    UNVERIFIED = "unverified"
    """The file was restored, but the index has no checksum for this version."""
    PARTIAL = "partial"
    """The object was restored without its owner or one of its extended attributes. It may be private then."""
    EXISTS = "exists"
    """The volume has a different object, or different permissions, at this path. It was left as it is."""
    FAILED = "failed"


@frozen
class RestoreNote:
    """An object that was not simply restored, and why."""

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
    checked: int = 0
    """For a check: the number of objects with the right checksum."""
    time: float | None = None
    """When the copy recorded the restored state, in seconds since the epoch."""
    pending: int = 0
    """The number of changes of the volume that had not been sent at that time."""
    last_complete: float | None = None
    """If changes were pending: the time of the last state before that had none."""
    lacks_pending: bool = False
    """Whether the result lacks those changes. They are the volume's own if it gets its latest state back in place.

    The copy does not record which paths were pending, and this is false for a single file.
    """
    saved: int = 0
    """The number of replaced objects that became conflict copies, because the target lacks their contents."""

    @property
    def is_whole(self) -> bool:
        """Whether everything was restored or verified, and no pending change is missing."""
        return not (self.missed or self.lacks_pending)


type RestoreProgress = Callable[[RestoreReport], object]
