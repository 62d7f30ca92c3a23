"""Decoding of a spec file's bytes, in whichever encoding an editor saved it."""

from __future__ import annotations

from codecs import BOM_UTF16_BE, BOM_UTF16_LE

from .errors import Problems
from .source import Position, Source

BYTE_ORDER_MARK = "\ufeff"


def decoded(data: str | bytes, filename: str) -> str:
    """Return the text without its byte-order mark.

    UTF-16 is detected by that mark or by a NUL as the second byte. Anything else is decoded as UTF-8, with invalid
    bytes preserved by `surrogateescape`. Raise `SpecError` if the data starts as UTF-16 but is not valid UTF-16.
    """
    if isinstance(data, bytes):
        marked = data.startswith((BOM_UTF16_LE, BOM_UTF16_BE))
        if marked or data[1:2] == b"\0":
            data = _from_utf16(data, "utf-16" if marked else "utf-16-le", filename)
        else:
            data = data.decode(errors="surrogateescape")
    text = data.removeprefix(BYTE_ORDER_MARK)
    return text if "\n" in text else text.replace("\r", "\n")  # classic Mac OS line endings


def _from_utf16(data: bytes, codec: str, filename: str) -> str:
    try:
        return data.decode(codec)
    except UnicodeDecodeError as error:
        before = data[: error.start].decode(codec).split("\n")
        problems = Problems(Source(filename, ""))
        place = Position(len(before), len(before[-1]) + 1)
        problems.add("the file begins as UTF-16, and here it is none", place, "save it as UTF-8 in an editor")
        problems.raise_found()
        raise
