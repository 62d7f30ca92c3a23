"""Decoding of the text files that users type: specs, keys, passphrases and credentials."""

import re
from codecs import BOM_UTF16_BE, BOM_UTF16_LE, BOM_UTF32_LE

NOT_TEXT = "it is neither UTF-8 nor UTF-16 with a byte order mark"
SAVE_AS = "save it as UTF-8"


class EncodingError(ValueError):
    """A file in an unsupported encoding. The message quotes none of its contents, which may be secret."""

    def __str__(self) -> str:
        return f"{NOT_TEXT}: {SAVE_AS}"


def decode_text(data: bytes, errors: str = "strict", *, verbatim: bool = False) -> str:
    """Decode UTF-8, or UTF-16 with a byte order mark. Drop the mark, and end each line with a line feed.

    `errors` is the handler for bytes that are not UTF-8. `verbatim` keeps carriage returns, and allows leading NULs.
    Raise `EncodingError` for any other encoding.
    """
    is_utf16 = data.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) and not data.startswith(BOM_UTF32_LE)
    try:
        text = data.decode("utf-16") if is_utf16 else data.decode("utf-8-sig", errors)
    except UnicodeDecodeError:
        raise EncodingError from None
    if verbatim:
        return text
    if "\0" in text[:4]:  # UTF-32 and unmarked UTF-16 can be valid UTF-8
        raise EncodingError
    return with_line_feeds(text)


def with_line_feeds(text: str) -> str:
    """Replace the line endings CR LF and CR with LF."""
    return re.sub("\r\n?", "\n", text)
