"""One problem in a spec, and its formatting for users."""

import attrs

from .source import Position

LINE_WIDTH_MAX = 100
REDACTED = "***"
"""Shown in place of text that is or may be a secret."""


@attrs.define
class Problem:
    """One problem in a spec.

    `str()` returns `file:line:column: message`. `render()` adds the source line with a caret under the position, the
    volume, the hint (a suggested correction) and any confusable character in the line. A problem in a graph that was
    built in Python has no position.
    """

    message: str
    file: str
    position: Position | None = None
    volume: str | None = None
    hint: str | None = None
    source_line: str | None = attrs.field(default=None, repr=False)
    """The line at `position`. It ends in `***` where the rest may be a secret, and is None if all of it may."""
    lookalike: str | None = attrs.field(default=None, repr=False)
    """The description of a confusable character in that line."""

    def __str__(self) -> str:
        place = printable(self.file)
        if self.position is not None:
            place += f":{self.position.line}:{self.position.column}"
        return f"{place}: {self.message}"

    def render(self) -> str:
        lines = [str(self)]
        if self.position is not None and self.source_line is not None and self.source_line.strip():
            lines += _excerpt(self.source_line, self.position.column)
        if self.volume is not None:
            lines.append(f"  in volume {shown(self.volume)}")
        if self.hint is not None:
            lines.append(f"  hint: {self.hint}")
        if self.lookalike is not None:
            lines.append(f"  look: {self.lookalike}")
        return "\n".join(lines)


def shown(text: str) -> str:
    """Quote `text` for a message, escaping unprintable characters and truncating long text."""
    return repr(text if len(text) <= 80 else text[:77] + "...")


def printable(text: str) -> str:
    """Return `text` with `?` in place of each character that a terminal might interpret or reject."""
    return "".join(char if char.isprintable() else "?" for char in text)


def _excerpt(line: str, column: int) -> list[str]:
    """Return the part of `line` around `column`, and a second line with a caret under that column."""
    if line.endswith(REDACTED):
        column = min(column, len(line) - len(REDACTED) + 1)
    start = max(0, column - 1 - LINE_WIDTH_MAX // 2) if len(line) > LINE_WIDTH_MAX else 0
    part = line[start : start + LINE_WIDTH_MAX].replace("\t", " ")
    lead = "..." if start else ""
    trail = "..." if start + LINE_WIDTH_MAX < len(line) else ""
    return [f"    {lead}{printable(part)}{trail}", " " * (4 + len(lead) + column - 1 - start) + "^"]
