"""Error handling for `Volume`: messages, and naming the application's path."""

import os
from typing import NoReturn

from volgraph.graph import host

type StrPath = str | bytes | os.PathLike[str] | os.PathLike[bytes]
"""A path inside a volume, of any type that `os` accepts."""

CLOSED = "the volume is closed: open it again"
FORKED = "an inherited file, iterator or async volume cannot be used in a forked process: open it again there"
GEVENT = "a blocking volume needs native threads, which gevent has patched: use a threaded worker, or mount the volume"
OTHER_LOOP = (
    "a volume works only on the event loop that opened it: open it with `volgraph.connect_sync` for all threads, or"
    " send the call to that loop with `asyncio.run_coroutine_threadsafe`"
)
OWN_CALLBACK = "a callback cannot use its own volume, because that would deadlock: do this after the call has returned"


TRIES_MAX = 10
"""The number of attempts on ESTALE. Several in a row can fail if other clients keep replacing the object."""


class VersionConflictError(FileExistsError):
    """The `if_version` of a `put` does not hold, and the call has stored nothing. Read the file again, and retry."""


class Unpicklable:
    """A mixin that refuses pickling, for volumes and files, which work only in the process that opened them."""

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"a {type(self).__name__} cannot be pickled: send the spec and the path to the other process, and open them"
            " there"
        )


def at_path(error: OSError, name: str | bytes, other: str | bytes | None = None) -> OSError:
    """Set an error's file names to the application's paths, and return it. The previous name becomes a note."""
    if error.filename is not None and error.filename != name:
        error.add_note(note := f"from {error.filename}")
        error.origin_notes = (*origin_notes(error), note)  # type: ignore[attr-defined]
    error.filename = name
    if other is not None:
        error.filename2 = other
    elif error.filename2 is not None:
        del error.filename2  # a brick path; deleted, because Python would print a None
    return error


def duplicate(error: OSError) -> OSError:
    """Return an equal error without a traceback. `copy.copy` would call its constructor, and lose a changed text."""
    new = OSError.__new__(type(error))
    chain = "__cause__", "__context__", "__suppress_context__"
    for name in ("args", "errno", "strerror", "filename", "filename2", *chain):
        if (value := getattr(error, name)) is not None:
            setattr(new, name, value)
    vars(new).update(vars(error))
    return new


def origin_notes(error: OSError) -> tuple[str, ...]:
    """Return the notes that `at_path` has added."""
    return getattr(error, "origin_notes", ())


def with_detail(error: OSError, detail: str) -> OSError:
    """Add a detail to an error that has only the system's text, and return the error."""
    if detail and detail_of(error) == "":
        error.strerror = f"{error.strerror} ({detail})"
        error.detail = detail  # type: ignore[attr-defined]
    return error


def detail_of(error: OSError) -> str | None:
    """Return what `with_detail` has added to the system's text, or None if the error has a text of its own."""
    if error.errno is not None and error.strerror == host.strerror(error.errno):
        return ""
    return getattr(error, "detail", None)
