"""The volfile tokenizer.

A bare word is the longest run of characters other than space, tab, line ending, quote and backslash. A string is
enclosed in double quotes. `#` at the start of a word begins a comment. Strings and backtick commands cannot span lines.
"""

import re
from collections.abc import Iterator

import attrs

from .errors import Problems
from .fill import Filler
from .redaction import Text
from .source import KEYWORDS, WORD_SIZE_MAX, Position
from .volume import Word

_HARD = "\\\\`$\0\ud800-\udfff"  # a word that contains one of these is expanded by `Filler`
_TOKEN = re.compile(
    rf"""
      \#.*
    | (?P<word>        [^ \t"{_HARD}]++ (?! [{_HARD}] ) )
    | (?P<string>      " [^"{_HARD}]*+ " )
    | (?P<hard_string> " (?: [^"\\`]++ | \\. | ` (?: [^`\\]++ | \\. )*+ ` | ` )*+ "
                     | " (?: [^"\\]++ | \\. )*+ " )
    | (?P<open_string> ".* )
    | (?P<hard_word>   (?: [^ \t"\\`]++ | \\.? | ` (?: [^`\\]++ | \\. )*+ ` | ` )++ )
    """,
    re.VERBOSE | re.DOTALL,
)
_WORD, _STRING, _HARD_STRING, _OPEN_STRING, _HARD_WORD = range(1, 6)

_STATEMENT = re.compile(r"[ \t]*(?:volume|type|option|subvolume[sS]|end-volume)(?![^ \t])|[ \t]*\Z")


@attrs.define(eq=False, repr=False)
class Keyword:
    """One of `KEYWORDS`, or the end of the file, which has empty text."""

    text: str
    position: Position


class Flawed(Word):
    """A placeholder for an invalid word. Its problem has been recorded, and the parser can continue after it."""


type Token = Word | Keyword


def tokens(text: str, filler: Filler, problems: Problems) -> Iterator[Token]:
    """Yield the tokens of a volfile, ending with an end-of-file token. Invalid words are recorded in `problems`."""
    string_open = False
    number = 0
    for number, line in enumerate(text.split("\n"), 1):
        start = 0
        if string_open:
            start, string_open = _inside_open_string(line)
        for found in _TOKEN.finditer(line, start):
            position, end = Position(number, found.start() + 1), Position(number, found.end() + 1)
            kind = found.lastindex
            raw = found[0]
            if raw in KEYWORDS:
                problems.redactor.reveal(Word(raw, position, end))
                yield Keyword(raw, position)
            elif kind == _WORD and len(raw) <= WORD_SIZE_MAX:
                yield Word(raw, position, end)
            elif kind == _STRING and len(raw) <= WORD_SIZE_MAX:
                yield Word(raw[1:-1], position, end)
            elif kind == _OPEN_STRING:
                string_open = True
                problems.add("this quote is not closed on its line", position, _how_to_close(raw, position))
                yield Flawed(raw[:80], position, end)
            elif kind is not None:
                is_string = kind in (_STRING, _HARD_STRING)
                value = filler.string(raw[1:-1], position) if is_string else filler.bare(raw, position)
                yield Flawed(raw[:80], position, end) if value is None else Word(value, position, end)
    yield Keyword("", Position(number + 1, 1))


def _inside_open_string(line: str) -> tuple[int, bool]:
    """For a line after an unterminated string, return where to resume and whether the string is still open.

    The string may have been meant to continue on this line. Its remainder is skipped so that the error is reported only
    once. A line that starts with a keyword is not part of the string.
    """
    if _STATEMENT.match(line):
        return 0, False
    closing = line.find('"')
    return (len(line), True) if closing < 0 else (closing + 1, False)


def _how_to_close(raw: str, position: Position) -> Text:
    words = raw[1:].split()
    if not words:
        return 'write "" for the empty string'
    first = Word(words[0], position, position._replace(column=position.column + raw.index(words[0], 1) + len(words[0])))
    return t'close it: "{first:bare}"' if len(words[0]) <= 80 and words[0].isprintable() else 'close it with "'
