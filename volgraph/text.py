"""Text helpers: file contents, human-readable sizes and suggested command lines.

The text of whole files is encoded and decoded as the builtin `open` does on Linux. Command lines are quoted for a
shell.
"""

import codecs
import io
import os
from collections.abc import Callable
from functools import partial
from typing import TextIO

from volgraph.graph import Graph, host
from volgraph.graph.status.text import SpecWords as SpecWords
from volgraph.graph.status.text import human as human
from volgraph.graph.status.text import quoted as quoted


def text_defaults(mode: str, encoding: str | None, newline: str | None) -> tuple[str | None, str | None]:
    """Return the encoding and newline of a text file, so that Windows writes what a volume's Linux clients do.

    `io` cannot translate line endings only on input, so a file that is also writable returns them as stored.
    """
    if not host.IS_WINDOWS:
        return encoding, newline
    writes = not set(mode).isdisjoint("wax+")
    return encoding or "utf-8", "" if newline is None and writes else newline


def encoded(text: str, encoding: str | None = None, errors: str | None = None, newline: str | None = None) -> bytes:
    """Return the bytes of a file with this text. Raise TypeError, LookupError or ValueError for bad arguments."""
    if not isinstance(text, str):
        raise TypeError(f"text is needed here, not {type(text).__name__}: for bytes there is write_bytes")
    codecs.lookup_error(errors or "strict")
    encoding, newline = text_defaults("w", encoding, newline)
    data = io.BytesIO()
    with io.TextIOWrapper(data, encoding, errors, newline) as file:
        file.write(text)
        file.flush()
        return data.getvalue()


def decoded(data: bytes, encoding: str | None = None, errors: str | None = None, newline: str | None = None) -> str:
    encoding, newline = text_defaults("r", encoding, newline)
    with io.TextIOWrapper(io.BytesIO(data), encoding, errors, newline) as file:
        return file.read()


def raw_writer(stream: TextIO) -> Callable[[bytes], int]:
    """Return `os.write` for a stream. A thread that is blocked in it holds no lock that the exit would need."""
    if host.IS_WINDOWS:  # only the stream's raw file can write UTF-8 to a console
        return getattr(stream.buffer, "raw", stream.buffer).write
    return partial(os.write, stream.fileno())


def spec_words(graph: Graph, name: str = "") -> SpecWords:
    """Return a graph's spec as a command names it: by `name`, else by its file, else by the placeholder `SPEC`."""
    return SpecWords(name or spec_file(graph) or "SPEC", tuple(graph.options.spec_options))


def spec_file(graph: Graph) -> str:
    """Return the spec's file name, or "" if the spec was given as text or the graph was built in Python."""
    filename = "<" if graph.spec is None else graph.spec.filename
    return "" if filename.startswith("<") else filename
