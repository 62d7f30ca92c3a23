"""What several parts of afr put into heal reports: wording, and the replica that an error came from."""

from collections.abc import Iterable

DAMAGED_ON = "damaged on the disk of"
"""The prefix of the reason for an object that a replica's file system cannot read."""
MOVED_ELSEWHERE = "the directory that it moved to must be healed first"
NOWHERE_WHOLE = "no replica has the whole file"
"""The reason for a split-brain in which only partial copies of a file are left."""


def on_replicas[E: Exception](error: E, errors: Iterable[tuple[str, int | None]]) -> E:
    """Attach the replica names and errnos that caused an error, for `HealItem.errors`. Return the error."""
    error.replica_errors = tuple((name, code) for name, code in errors if code)  # type: ignore[attr-defined]
    return error


def replica_errors(error: Exception) -> tuple[tuple[str, int], ...]:
    """Return what `on_replicas` attached to an error, or else its own errno without a replica."""
    own = (("", error.errno),) if isinstance(error, OSError) and error.errno else ()
    return getattr(error, "replica_errors", own)
