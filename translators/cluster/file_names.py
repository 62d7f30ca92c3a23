"""What names of files say: whether they fit a pattern, what kind of file it is, and whether it is another version of a
file that a heal has kept."""

from __future__ import annotations

import os
import re
from fnmatch import fnmatchcase

from volgraph.graph.types import NAME_BYTES_MAX

ENDING = re.compile(rb"(?<=.)\.(?=\d*[A-Za-z])[A-Za-z\d]{1,10}\Z", re.DOTALL)
"""`.jpg`, and not the whole of `.profile`, nor the `.12` of a date."""
KEPT = re.compile(rb"\.conflict-.+-\d{4}-\d\d-\d\d(-\d+)?(\.[A-Za-z\d]{1,10})?\Z", re.DOTALL)
PART_OF_TABLE = re.compile(rb"\w+=.*|.+\.(?:parquet|orc|arrow|feather|avro)", re.DOTALL | re.IGNORECASE)
"""`part-0.parquet` and `city=Oslo`. pandas and pyarrow read every file in a table's folder, unless its name begins
with `_`."""
UNFINISHED = re.compile(rb"\.(.+)\.(?:[A-Za-z\d]{6}|[\da-f]{12})|(.+)\.(?:part|partial|crdownload|tmp)", re.DOTALL)
"""The names under which rsync, our fsspec, browsers and many other programs write a file before they rename it."""


def name_to_come(name: bytes) -> bytes:
    """`a.jpg` for `.a.jpg.Xy12zQ` and for `a.jpg.part`. Any other name is its own."""
    found = UNFINISHED.fullmatch(name)
    return (found[1] or found[2]) if found else name


def fits(name: bytes, pattern: str) -> bool:
    """Capital letters make no difference: a camera writes `IMG_1.JPG`, and who writes `*.jpg` means that, too."""
    return fnmatchcase(os.fsdecode(name).lower(), pattern.lower())


def why_it_misleads(pattern: str) -> str:
    """For a warning about a pattern that fits no file, or hardly one; else ""."""
    if "/" in pattern:
        return f"the pattern '{pattern}' fits no file: it is compared with the name alone, not with the folder"
    if ",*" in pattern.replace(" ", ""):
        return f"the pattern '{pattern}' fits only names with a comma: give each ending a pattern of its own"
    return ""


def with_tag(name: bytes, tag: str) -> bytes:
    """`film.mkv` with `.from-b` is `film.from-b.mkv`: programs know a file by its ending. A long name is shortened."""
    found = ENDING.search(name)
    ending = tag.encode() + (found[0] if found else b"")
    return cut(name[: found.start()] if found else name, NAME_BYTES_MAX - len(ending)) + ending


def version_of(name: bytes, tag: str) -> bytes:
    """The name for another version of a file or directory. That of a part of a table is `_part-0.parquet` and the tag,
    so that no program takes it for more rows."""
    if PART_OF_TABLE.fullmatch(name) and len(name) + len(tag.encode()) + 1 < NAME_BYTES_MAX - 3:
        return b"_" + name + tag.encode()
    return with_tag(name, tag)


def cut(name: bytes, length: int = NAME_BYTES_MAX) -> bytes:
    """Shorten a name, but not within a character of UTF-8."""
    if len(name) <= length:
        return name
    while length and name[length] & 0xC0 == 0x80:
        length -= 1
    return name[:length]


def is_kept_version(name: bytes) -> bool:
    """Is this a name that a heal has given to another version of a file?"""
    return KEPT.search(name) is not None


def without_tag(version: bytes) -> bytes:
    """`a.jpg` for `a.conflict-b-2025-12-31.jpg`. A part of a table keeps its `_`."""
    found = KEPT.search(version)
    return version[: version.rindex(b".conflict-")] + ((found and found[2]) or b"")


def file_of(version: bytes) -> bytes:
    """The name of the file beside which a version was kept. Of a very long name the end is missing."""
    name = without_tag(version)
    is_hidden = name.startswith(b"_") and version.startswith(name) and PART_OF_TABLE.fullmatch(name[1:])
    return name[1:] if is_hidden else name


def may_be_shortened(name: bytes) -> bool:
    """A cut leaves up to three bytes unused."""
    return len(name) >= NAME_BYTES_MAX - 3


def may_be_version_of(version: bytes, file: bytes) -> bool:
    """For a version with a shortened name."""
    beginning = version[: version.rindex(b".conflict-")]
    ending = file_of(version).removeprefix(beginning)
    return file.startswith(beginning) and file.endswith(ending) and not is_kept_version(file)
