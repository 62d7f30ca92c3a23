"""File name helpers: pattern matching, extensions, temporary names, and the names of conflict copies."""

from __future__ import annotations

import os
import re
from fnmatch import fnmatchcase

from volgraph.graph.types import NAME_BYTES_MAX

ENDING = re.compile(rb"(?<=.)\.(?=\d*[A-Za-z])[A-Za-z\d]{1,10}\Z", re.DOTALL)
"""Matches an extension such as `.jpg`, but not the whole of `.profile` or the `.12` of a date."""
KEPT = re.compile(rb"\.conflict-.+-\d{4}-\d\d-\d\d(-\d+)?(\.[A-Za-z\d]{1,10})?\Z", re.DOTALL)
PART_OF_TABLE = re.compile(rb"\w+=.*|.+\.(?:parquet|orc|arrow|feather|avro)", re.DOTALL | re.IGNORECASE)
"""Matches the parts of a partitioned table, such as `part-0.parquet` and `city=Oslo`.

pandas and pyarrow read every file in a table's directory unless its name starts with `_`.
"""
UNFINISHED = re.compile(rb"\.(.+)\.(?:[A-Za-z\d]{6}|[\da-f]{12})|(.+)\.(?:part|partial|crdownload|tmp)", re.DOTALL)
"""Matches the temporary names that rsync, our fsspec backend, browsers and many other applications write to."""


def name_to_come(name: bytes) -> bytes:
    """Return the final name of a temporary file: `a.jpg` for `.a.jpg.Xy12zQ` or `a.jpg.part`. Otherwise `name`."""
    found = UNFINISHED.fullmatch(name)
    return (found[1] or found[2]) if found else name


def fits(name: bytes, pattern: str) -> bool:
    """Match a glob case-insensitively: a camera writes `IMG_1.JPG`, and `*.jpg` is meant to include it."""
    return fnmatchcase(os.fsdecode(name).lower(), pattern.lower())


def why_it_misleads(pattern: str) -> str:
    """Return a warning for a pattern that matches no file or hardly any, and otherwise ""."""
    if "/" in pattern:
        return f"the pattern '{pattern}' fits no file: it is compared with the name alone, not with the folder"
    if ",*" in pattern.replace(" ", ""):
        return f"the pattern '{pattern}' fits only names with a comma: give each ending a pattern of its own"
    return ""


def with_tag(name: bytes, tag: str) -> bytes:
    """Insert `tag` before the extension, by which applications recognize a file. Truncate a long name.

    `film.mkv` with `.from-b` becomes `film.from-b.mkv`.
    """
    found = ENDING.search(name)
    ending = tag.encode() + (found[0] if found else b"")
    return cut(name[: found.start()] if found else name, NAME_BYTES_MAX - len(ending)) + ending


def version_of(name: bytes, tag: str) -> bytes:
    """Return the name for a conflict copy of a file or directory.

    For a part of a table that is `_part-0.parquet` followed by the tag, so that no application reads it as more rows.
    """
    if PART_OF_TABLE.fullmatch(name) and len(name) + len(tag.encode()) + 1 < NAME_BYTES_MAX - 3:
        return b"_" + name + tag.encode()
    return with_tag(name, tag)


def cut(name: bytes, length: int = NAME_BYTES_MAX) -> bytes:
    """Truncate a name to `length` bytes, at a UTF-8 character boundary."""
    if len(name) <= length:
        return name
    while length and name[length] & 0xC0 == 0x80:
        length -= 1
    return name[:length]


def is_kept_version(name: bytes) -> bool:
    """Return whether this is the name of a conflict copy."""
    return KEPT.search(name) is not None


def without_tag(version: bytes) -> bytes:
    """Remove the conflict tag: `a.jpg` for `a.conflict-b-2025-12-31.jpg`. A part of a table keeps its `_`."""
    found = KEPT.search(version)
    return version[: version.rindex(b".conflict-")] + ((found and found[2]) or b"")


def file_of(version: bytes) -> bytes:
    """Return the original name of a conflict copy. A very long name lacks the part that was truncated."""
    name = without_tag(version)
    is_hidden = name.startswith(b"_") and version.startswith(name) and PART_OF_TABLE.fullmatch(name[1:])
    return name[1:] if is_hidden else name


def may_be_shortened(name: bytes) -> bool:
    """Return whether a name may have been truncated. `cut` leaves up to three bytes unused."""
    return len(name) >= NAME_BYTES_MAX - 3


def may_be_version_of(version: bytes, file: bytes) -> bool:
    """Return whether `version`, a conflict copy with a truncated name, may belong to `file`."""
    beginning = version[: version.rindex(b".conflict-")]
    ending = file_of(version).removeprefix(beginning)
    return file.startswith(beginning) and file.endswith(ending) and not is_kept_version(file)
