"""All the ways in which a stack's results may differ from those of a plain directory.

Besides the general rules, `LeftOut` excludes behavior in which one translator deliberately differs.
"""

import errno
import os
from collections import Counter
from collections.abc import Collection, Mapping
from difflib import get_close_matches
from itertools import groupby
from typing import Any

import attrs

from volgraph.graph import host

from .._common import refusal_hints
from ..payloads import as_source, excerpts
from .reference import SEEKS, PlainDirectory, Seen
from .steps import OPERATIONS, ModelStep
from .subject import OpenListing, StackedDirectory

OPTIONAL = ("reserve", "punch", "zero", "copy", "seek")
"""Operations that a stack may reject. The step is then skipped on both sides.

The stack may fail with EOPNOTSUPP (for `seek`, this is meant for SEEK_DATA and SEEK_HOLE), or with EXDEV for a copy
between two of its parts.
"""
REFUSALS = (errno.EOPNOTSUPP, errno.EXDEV)
SHOWN_MAX = 200
"""If two contents together need more characters than this, only their first difference is shown."""
RUNS_SHOWN = 4
"""Long contents are shown run-length encoded if they have at most this many runs."""


@attrs.frozen
class Allowed:
    """Where a plain directory gives an errno in `plain`, a stack may give one in `stack`. 0 means success."""

    operations: Collection[str]
    plain: Collection[int]
    stack: Collection[int]
    why: str


ANY: Collection[str] = ()
PATH_ERRORS = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES, errno.ENAMETOOLONG)

ALLOWED = (
    Allowed(
        ("getxattr", "removexattr"),
        (errno.EOPNOTSUPP, errno.EINVAL, errno.ERANGE),
        (errno.ENODATA, errno.EPERM),
        "a name that no attribute can have: a stack only reports that there is no such attribute",
    ),
    Allowed(
        ("setxattr", "getxattr", "removexattr"),
        (errno.E2BIG, errno.ERANGE),
        PATH_ERRORS,
        "two things are wrong: the kernel looks at the arguments before it looks for the object",
    ),
    Allowed(("open",), (errno.EISDIR,), (errno.EEXIST,), "an exclusive create at a directory: both are wrong"),
    Allowed(
        ("copy",),
        (errno.EBADF, errno.EOVERFLOW),
        (errno.EINVAL,),
        "a negative offset or overlapping ranges, and an fd of the wrong mode: all are wrong",
    ),
    Allowed(
        ("pread", "pwrite", "ftruncate", "reserve", "punch", "zero"),
        (errno.EINVAL,),
        (errno.EBADF,),
        "an impossible range, and an fd of the wrong mode: both are wrong",
    ),
    Allowed(ANY, (errno.EACCES,), (errno.ENAMETOOLONG,), "an impossible name in a forbidden directory: both are wrong"),
    Allowed(
        ("setxattr",),
        (errno.EPERM, errno.EACCES),
        (errno.EINVAL, errno.EOPNOTSUPP),
        "an impossible attribute name, and an object that cannot have attributes: both are wrong",
    ),
    Allowed(("seek",), (errno.ENXIO,), (errno.EINVAL,), "data or holes at a negative offset"),
    Allowed(
        ("open", "read_bytes", "write_bytes"),
        (errno.EACCES,),
        (errno.ENXIO,),
        "an object that is no file is never opened, and its permissions are not looked at",
    ),
    Allowed(
        ("chown",),
        (errno.EPERM,),
        (0,),
        "a chown to the present owner is allowed: a heal does it on files that the brick's user does not own",
    ),
    Allowed(
        ("open", "read_bytes", "write_bytes", "rmdir", "unlink", "rename"),
        (errno.EACCES,),
        (errno.EISDIR, errno.ENOTDIR, errno.ENOTEMPTY),
        "an object of the wrong kind, and no permission: both are wrong",
    ),
    Allowed(("truncate",), (errno.EISDIR, errno.EINVAL), (errno.EACCES,), "no file, and no permission: both are wrong"),
    Allowed(
        ("rename",),
        (errno.ENOTEMPTY, errno.EINVAL),
        (errno.EACCES,),
        "one path inside the other, and no permission: both are wrong",
    ),
    Allowed(("getxattr",), (errno.EACCES,), (errno.ENODATA,), "no such attribute, and no permission: both are wrong"),
    Allowed(("link",), (errno.EACCES,), (errno.EPERM,), "a link to a directory, in a forbidden one: both are wrong"),
    Allowed(("listxattr",), (0,), (errno.EACCES,), "a stack gets names and values together, and these are unreadable"),
    Allowed(
        ("scandir",), (errno.EACCES,), (0,), "without search permission, a stack lists names with blank attributes"
    ),
    Allowed(("rename",), (errno.EBUSY,), PATH_ERRORS, "a missing object, and the root as its target: both are wrong"),
    Allowed(
        ("rename",),
        (errno.ENOENT, errno.ENOTDIR, errno.ELOOP),
        (errno.ENAMETOOLONG,),
        "one impossible name, and another that is missing or cannot be reached: both are wrong",
    ),
    Allowed(
        ("rename",), (errno.ENOTEMPTY,), (errno.EISDIR, errno.ENOTDIR), "a file onto a full directory: both are wrong"
    ),
    Allowed(("rename",), (errno.ENOTEMPTY,), (errno.ENOTDIR,), "`file/` onto its own parent: both are wrong"),
    Allowed(("rename",), (errno.EINVAL,), (errno.ENOTDIR,), "a directory onto a file inside it: both are wrong"),
)


class Differs(AssertionError):
    """The stack and the directory gave different results. The message shows both."""


@attrs.frozen
class Outcome:
    """The result of a step on one side: a value or an errno."""

    value: Any = None
    code: int = 0

    def __str__(self) -> str:
        return host.errorcode.get(self.code, str(self.code)) if self.code else _short(self.value)


def judge(step: ModelStep, plain: Outcome, stack: Outcome) -> None:
    """Raise `Differs` unless the two outcomes are equal or are allowed to differ."""
    if plain == stack:
        return
    if plain.code != stack.code and any(_fits(allowed, step, plain.code, stack.code) for allowed in ALLOWED):
        return
    found, expected = str(stack), str(plain)
    if isinstance(stack.value, bytes) and isinstance(plain.value, bytes) and len(found + expected) > SHOWN_MAX:
        found, expected = excerpts(stack.value, plain.value)
    difference = f"{shown(step)}: the stack returned {found}, a directory {expected}"
    raise Differs("\n".join([difference, *refusal_hints([stack.code])]))


def _fits(allowed: Allowed, step: ModelStep, plain: int, stack: int) -> bool:
    return (
        (not allowed.operations or step[0] in allowed.operations) and plain in allowed.plain and stack in allowed.stack
    )


def may_be_ignored(step: ModelStep, directory: PlainDirectory) -> bool:
    """Return whether a step punches a hole beyond the end. That need not update the mtime or clear set-id bits."""
    return step[0] == "punch" and step[1] in directory.files and step[2] >= os.fstat(directory.fd(step[1])).st_size


def judge_seek(step: ModelStep, plain: Outcome, stack: Outcome, directory: PlainDirectory) -> None:
    """Check the result of a SEEK_DATA or SEEK_HOLE.

    The two file systems may track holes at different granularities, so the stack's result need only be consistent with
    the contents: only zeros precede the reported data, a reported hole starts with a zero, and there is always a hole
    at the end of the file.
    """
    _, slot, offset, whence = step
    size = os.fstat(directory.fd(slot)).st_size
    if not {plain.code, stack.code} <= {0, errno.ENXIO} or not 0 <= offset < size:
        judge(step, plain, stack)
        return
    contents = directory.contents(slot)[max(offset, 0) :]
    if SEEKS[whence] == host.SEEK_DATA:
        passed = contents if stack.code else contents[: stack.value - offset]
        true = not any(passed) and (stack.code or offset <= stack.value < size)
    else:
        true = not contents if stack.code else offset <= stack.value <= size and _hole(contents, stack.value - offset)
    if not true:
        raise Differs(f"{shown(step)}: the stack returned {stack}, which is wrong; a directory {plain}")


def _hole(contents: bytes, at: int) -> bool:
    return at == len(contents) or contents[at] == 0


type Entries = set[tuple[bytes, int]]


def judge_listings(plain: PlainDirectory, stack: StackedDirectory, steady: dict[int, Entries]) -> None:
    """Check that each finished listing returned exactly once every entry that existed throughout the listing.

    `steady` tracks those entries for each listing. A name that now refers to a different object counts as a different
    entry, which a file system may return twice or not at all.
    """
    for number in plain.streams:
        steady[number] &= plain.entries_in(number)
        listing = stack.streams[number]
        if listing.end:
            _judge_listing(listing, steady[number])


def _judge_listing(listing: OpenListing, steady: Entries) -> None:
    times = Counter(listing.names)
    wrong = {name: times[name] for name, _ in steady if times[name] != 1}
    if wrong:
        raise Differs(f"a listing must show each unchanged name once, but the counts are: {wrong}")


def shown(step: ModelStep) -> str:
    """Format a step as Python source."""
    return f"({', '.join(map(_short, step))}{',' if len(step) == 1 else ''})"


def _short(value: Any) -> str:
    if isinstance(value, bytes) and len(value) > 40:
        for size in (1, 2, 4):
            times = len(value) // size
            if value == value[:size] * times:
                return f"{value[:size]!r} * {times}"
        runs = [(bytes([byte]), len(list(run))) for byte, run in groupby(value)]
        if len(runs) <= RUNS_SHOWN:
            return " + ".join(f"{byte!r} * {times}" for byte, times in runs)
        if (source := as_source(value)).startswith("payload"):
            return f"testing.{source}"
    if isinstance(value, str) and len(value) > 40 and value == value[:5] + value[5] * (len(value) - 5):
        return f"{value[:5]!r} + {value[5]!r} * {len(value) - 5}"
    return repr(value)


# --- exclusions for one translator ------------------------------------------------------------------------------------

LINKS = "nlink"


@attrs.frozen
class LeftOut:
    """The things to skip or not compare.

    `reasons` maps each of them to an explanation. A key is a kind of step, `nlink`, or `/name` for an entry that the
    translator itself keeps in the root.
    """

    reasons: Mapping[str, str] = attrs.field(factory=dict)

    def __attrs_post_init__(self) -> None:
        """Reject unknown keys, since a misspelled one would silently exclude nothing."""
        if not isinstance(self.reasons, Mapping):
            raise TypeError("give a reason for each exclusion: without={'unlink': 'the reason'}")
        known = (*OPERATIONS, LINKS)
        for what in self.reasons:
            if what not in known and what.rfind("/") != 0:
                (near,) = get_close_matches(what, known, n=1, cutoff=0.0)
                raise ValueError(
                    f"without: {what!r} is neither a kind of step (the nearest is {near!r}) nor a '/name' in the root"
                )

    def of_the_root(self, listing: list[Any]) -> list[Any]:
        """Remove the translator's own entries from a `listdir` or `scandir` result for the root."""
        own = {host.fsencode(what[1:]) for what in self.reasons if what.startswith("/")}
        return [entry for entry in listing if (entry if isinstance(entry, bytes) else entry[0]) not in own]

    def compared(self, value: Any) -> Any:
        """Return a step's result, with link counts replaced by None if `nlink` is excluded."""
        if LINKS not in self.reasons:
            return value
        if isinstance(value, Seen):
            return attrs.evolve(value, links=None)
        return type(value)(map(self.compared, value)) if isinstance(value, (list, tuple)) else value
