"""The source text of a spec: its file name, positions in it and the characters that it may contain."""

import re
from typing import NamedTuple

FILE_SIZE_MAX = 64 << 20
"""Maximum size of a spec, in bytes (or in characters if it is given as a str)."""
WORD_SIZE_MAX = 1 << 20
"""Maximum length of a name or value, in characters."""

KEYWORDS = frozenset(["volume", "type", "option", "subvolumes", "subvolumeS", "end-volume"])
"""Words that must be quoted in a volfile to be used as a name or value."""

# Characters that no name or value may contain. A lone surrogate is allowed only if it represents an undecodable byte
# (surrogateescape), because no other can be written to a file.
FORBIDDEN_CLASS = "\0\r\n\ud800-\udc7f\udd00-\udfff"
UNDECODABLE = re.compile("[\udc80-\udcff]")  # invalid UTF-8 bytes, as `surrogateescape` represents them
FORBIDDEN = re.compile(f"[{FORBIDDEN_CLASS}]")

_INDENT = re.compile(r"[ \t]*")
VOLFILE_LINE_END = re.compile("\n")
YAML_LINE_END = re.compile("[\n\x85\u2028\u2029]")  # the line breaks of YAML 1.1 that decoding leaves


class Position(NamedTuple):
    """A position in a text. Lines and columns start at 1. A column is one character or one undecodable byte."""

    line: int
    column: int


FIRST = Position(1, 1)


class Source:
    """A spec's text and file name, from which errors quote lines."""

    def __init__(self, filename: str, text: str, line_end: re.Pattern[str] = VOLFILE_LINE_END) -> None:
        self.filename = filename
        self.text = text
        self._line_end = line_end
        self._lines = self.split(text)

    @property
    def is_yaml(self) -> bool:
        """True for YAML. Hints use this to suggest corrections in the file's own syntax."""
        return self._line_end is YAML_LINE_END

    def split(self, text: str) -> list[str]:
        """Split `text` into lines, using this source's line endings."""
        return self._line_end.split(text)

    def line(self, position: Position | None) -> str | None:
        """Return the line at `position`, or None if there is none."""
        if position is None or not 1 <= position.line <= len(self._lines):
            return None
        return self._lines[position.line - 1]

    def begins_line(self, position: Position | None) -> bool:
        """Return whether only blanks stand before `position` in its line."""
        indent = _INDENT.match(self.line(position) or "")
        return position is not None and indent is not None and indent.end() == position.column - 1


def forbidden(text: str) -> str | None:
    """Describe the first forbidden character in `text`, or return None if there is none."""
    found = FORBIDDEN.search(text)
    if found is None:
        return None
    names = {"\0": "a NUL", "\r": "a carriage return", "\n": "a line feed"}
    return names.get(found[0], f"the lone surrogate U+{ord(found[0]):04X}")


def canonical(text: str) -> str:
    """Return `text` with any escaped bytes decoded that form valid UTF-8 now that they are adjacent."""
    if UNDECODABLE.search(text) is None:
        return text
    return text.encode(errors="surrogateescape").decode(errors="surrogateescape")
