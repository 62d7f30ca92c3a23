"""Commands that a person types next: in words that a shell takes as they are."""

from __future__ import annotations

import os
import shlex
import string
from collections.abc import Sequence
from itertools import groupby
from typing import TYPE_CHECKING

from volgraph.graph.lazy_attrs import frozen
from volgraph.graph.redaction import redacted

if TYPE_CHECKING:
    from volgraph.graph import Graph

_PLAIN = frozenset(string.ascii_letters + string.digits + "%+,-./:@_")
_ESCAPES = {7: r"\a", 8: r"\b", 9: r"\t", 10: r"\n", 11: r"\v", 12: r"\f", 13: r"\r"}


@frozen
class SpecWords:
    """The spec as a person has named it, with the options that say how it is read."""

    name: str
    options: Sequence[str] = ()

    def command(self, command: str, *words: str, path: str = "", after: str = "") -> str:
        """`volgraph heal --accept b photos.vol`. With a `path` it ends in `photos.vol:/path`. `after`: the word behind
        the spec. Secret parameters are redacted."""
        place = f"{self.name}:{path}" if path else self.name
        line = ["volgraph", command, *redacted(self.options), *words, place, *([after] if after else [])]
        return " ".join(quoted(word) if "'" in word or not word.isprintable() else shlex.quote(word) for word in line)


def spec_words(graph: Graph) -> SpecWords:
    """The spec of a graph as a person may type it, unless it is no file."""
    return SpecWords(spec_file(graph) or "SPEC")


def spec_file(graph: Graph) -> str:
    """ "" if the spec is a text, comes from a server, or was made in Python."""
    filename = "<" if graph.spec is None else graph.spec.filename
    return "" if filename.startswith("<") else filename


def quoted(name: str) -> str:
    """A name as a person can type it into a shell: in quotes if needed, with `$'\\n'` for characters that cannot be
    seen."""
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
