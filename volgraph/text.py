"""Text helpers: file contents, human-readable sizes and suggested command lines.

The text of whole files is encoded and decoded as the builtin `open` does. Command lines are quoted for a shell.
"""

from __future__ import annotations

import codecs
import io
import os
import shlex
import string
from collections.abc import Sequence
from itertools import groupby
from typing import TYPE_CHECKING

from volgraph.graph._attrs import frozen
from volgraph.graph.redaction import redacted

if TYPE_CHECKING:
    from volgraph.graph import Graph


def encoded(text: str, encoding: str | None = None, errors: str | None = None, newline: str | None = None) -> bytes:
    """Return the bytes of a file with this text. Raise TypeError, LookupError or ValueError for bad arguments."""
    if not isinstance(text, str):
        raise TypeError(f"text is needed here, not {type(text).__name__}: for bytes there is write_bytes")
    codecs.lookup_error(errors or "strict")
    data = io.BytesIO()
    with io.TextIOWrapper(data, encoding, errors, newline) as file:
        file.write(text)
        file.flush()
        return data.getvalue()


def decoded(data: bytes, encoding: str | None = None, errors: str | None = None, newline: str | None = None) -> str:
    with io.TextIOWrapper(io.BytesIO(data), encoding, errors, newline) as file:
        return file.read()


def human(size: int) -> str:
    """Format a number of bytes, such as `7.5 GiB`."""
    number, unit = float(size), "B"
    for unit in ("B", "KiB", "MiB", "GiB", "TiB", "PiB"):
        if number < 1024 or unit == "PiB":
            break
        number /= 1024
    return f"{number:.0f} {unit}" if unit == "B" or number >= 99.95 else f"{number:.1f} {unit}"


# --- suggested command lines ------------------------------------------------------------------------------------------

_PLAIN = frozenset(string.ascii_letters + string.digits + "%+,-./:@_")
_ESCAPES = {7: r"\a", 8: r"\b", 9: r"\t", 10: r"\n", 11: r"\v", 12: r"\f", 13: r"\r"}


@frozen
class SpecWords:
    """A spec as the user named it, with the options that control how it is read."""

    name: str
    options: Sequence[str] = ()

    def command(self, command: str, *words: str, path: str = "", after: str = "") -> str:
        """Return a command line such as `volgraph heal --accept b photos.vol`.

        With `path`, the spec becomes `photos.vol:/path`. `after` is an argument that follows the spec. Secret
        parameters are redacted.
        """
        place = f"{self.name}:{path}" if path else self.name
        line = ["volgraph", command, *redacted(self.options), *words, place, *([after] if after else [])]
        return " ".join(quoted(word) if "'" in word or not word.isprintable() else shlex.quote(word) for word in line)


def spec_words(graph: Graph) -> SpecWords:
    """Return a graph's spec as a command names it, or the placeholder `SPEC` if it is not a file."""
    return SpecWords(spec_file(graph) or "SPEC")


def spec_file(graph: Graph) -> str:
    """Return the spec's file name, or "" if the spec was given as text or the graph was built in Python."""
    filename = "<" if graph.spec is None else graph.spec.filename
    return "" if filename.startswith("<") else filename


def quoted(name: str) -> str:
    """Quote a name for a shell if needed, using `$'\\n'` escapes for unprintable characters."""
    if name and all(char in _PLAIN or (char >= "\x80" and char.isprintable()) for char in name):
        return name
    if "'" in name and name.isprintable() and not set(name) & set('"$\\`!'):
        return f'"{name}"'
    pieces = []
    for visible, run in groupby(name, str.isprintable):
        text = "".join(run)
        if visible:
            pieces.append("'" + text.replace("'", "'\\''") + "'")
        else:
            escaped = "".join(_ESCAPES.get(byte, f"\\{byte:03o}") for byte in os.fsencode(text))
            pieces.append(f"$'{escaped}'")
    return ("" if pieces and pieces[0][0] == "'" else "''") + "".join(pieces)
