"""Encoding and decoding the text of whole files, as the builtin `open` does."""

from __future__ import annotations

import codecs
import io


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
