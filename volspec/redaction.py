"""The rule that keeps secrets out of errors: a line is quoted only as far as all of it is known to be public.

A broken spec does not tell where its secrets are. The key may be misspelled, the type unknown, and the value may have
run on into what looks like other statements. So text is private until it is revealed:

- The readers reveal keywords, names, types and keys, where they recognize them.
- `link` knows the types, and reveals the values of the options that these declare as not secret.

A message that quotes a spec is a template string. Each `Word` in it becomes `***` unless it is public.
"""

import re
from collections.abc import Callable
from enum import IntEnum, auto
from string.templatelib import Interpolation, Template
from typing import NamedTuple
lazy import difflib

from .lookalikes import lookalike
from .problem import REDACTED, Problem, printable, shown
from .source import Position, Source
from .volume import Word

type Text = str | Template
"""A message or a hint. `{word}` is put in quotes, and `{word:bare}` is not."""

_LABEL = re.compile(r"[^\s=:]*")  # a value may follow a key without a proper separator
_SEPARATOR = re.compile(r"""["']?[ \t]*[:=]?[ \t]*""")
# The start of a URL's user, of the password in `user:password@host`, or of a query.
_CREDENTIALS = r"(?<=://)(?=[^@]{0,500}@)|(?<=:)(?=[^\s@/]{1,500}@)|(?<=\?)(?=[\w-]{1,50}=)"
_VOLFILE_VALUE_END = re.compile(rf"\s(?:#|option\b)|{_CREDENTIALS}|$")
_YAML_VALUE_END = re.compile(rf"""\s#|[\s,{{]["']?[\w.-]+["']?[:=]|{_CREDENTIALS}|$""")
_BLANK = re.compile(r"\s|$")


class Public(IntEnum):
    """How much of an option errors may quote."""

    NOTHING = auto()
    """The option is not declared. Only the reader decides whether its key is one."""
    KEY = auto()
    FIRST_WORD = auto()
    """An ordinary option beside secret ones. What follows a blank may be one of those that has lost its line."""
    VALUE = auto()


class _Key(NamedTuple):
    word: Word
    most: Public


def without_credentials(text: str) -> str:
    """Return `text` without the user, password and query of a URL in it."""
    before, scheme_end, rest = text.partition("://")
    _, at, place = rest.rpartition("@")
    place = re.sub(r"""\?[\w-]+=[^\s'"]*""", f"?{REDACTED}", place)
    return f"{before}{scheme_end}{REDACTED if at else ''}{at}{place}"


class Redactor:
    """Knows the public parts of one source, and words its problems accordingly."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._punctuation = re.compile(r"[\s:,?{}\[\]-]*" if source.is_yaml else r"[\s=]*")
        # By line number, the slices that are public. `classify` replaces the second set.
        self._syntax: dict[int, list[tuple[int, int]]] = {}
        self._options: dict[int, list[tuple[int, int]]] = {}
        self._lengths: dict[int, int] = {}  # the cache of `_public_length`
        self._keys: list[tuple[str, _Key]] = []  # each with the type of its volume
        self._open_keys: list[_Key] = []  # those of the current volume, whose type may come later
        self._templates: list[tuple[Problem, Text, Text | None]] = []

    # --- what the readers know

    def reveal(self, word: Word) -> None:
        """Make a word public, unless it spans lines: an unclosed quote may have swallowed those."""
        if word.position is not None and word.end is not None and not word.spans_lines:
            self._syntax.setdefault(word.end.line, []).append((word.position.column - 1, word.end.column - 1))
            self._lengths.pop(word.end.line, None)

    def reveal_label(self, word: Word) -> None:
        """Make a key, a type or an unknown name public, up to a blank, `=` or `:` in it."""
        self.reveal(self.label(word))

    def reveal_misspelling(self, word: Word, known: str) -> bool:
        """Make a word public if it is nearly the `known` one, and return whether it is."""
        is_close = difflib.SequenceMatcher(None, known.lower()[:100], word.text[:100].lower()).ratio() >= 0.75
        if is_close:
            self.reveal_label(word)
        return is_close

    def add_key(self, key: Word, most: Public = Public.VALUE) -> None:
        """Record a word that may be the key of an option in the current volume, and the most to reveal of that."""
        self._open_keys.append(_Key(key, most))

    def end_volume(self, kind: Word | None) -> None:
        """Assign the keys since the last call to a type. Without one, their options stay private."""
        self._keys += [(kind.text, key) for key in self._open_keys if kind is not None]
        self._open_keys.clear()

    def label(self, word: Word) -> Word:
        """Return the start of a word, up to a blank, `=` or `:`."""
        if word.position is None or word.end is None:
            return word
        line, start = self._source.line(word.position) or "", word.position.column - 1
        end = _end_of(_LABEL, line, start, len(line) if word.spans_lines else word.end.column - 1)
        return Word(word.text[: _end_of(_LABEL, word.text, 0)], word.position, word.position._replace(column=end + 1))

    # --- what the linker knows

    def classify(self, public: Callable[[str, str], Public]) -> None:
        """Reveal as much of each option as `public(type, key)` allows, and word the readers' problems again."""
        self._options, self._lengths = {}, {}
        for kind, (word, most) in self._keys:
            key = self.label(word)
            extent = min(most, public(kind, key.text))
            if extent is not Public.NOTHING and key.position is not None and key.end is not None:
                end = self._end_of_option(key.end, extent)
                self._options.setdefault(key.end.line, []).append((key.position.column - 1, end))
        self.word_problems()

    def _end_of_option(self, key_end: Position, extent: Public) -> int:
        """Return where the public part of an option ends. Only its line is read, since it may not have been parsed."""
        if extent is Public.KEY:
            return key_end.column - 1
        line = self._source.line(key_end) or ""
        start = _end_of(_SEPARATOR, line, key_end.column - 1)
        value_end = _YAML_VALUE_END if self._source.is_yaml else _VOLFILE_VALUE_END
        end = _start_of(value_end, line, start - 1 if line.startswith("#", start) else start)
        return end if extent is Public.VALUE else _start_of(_BLANK, line, min(start, end), end)

    # --- quoting

    def is_public(self, word: Word) -> bool:
        """Return whether an error may quote a word. One that was built in Python cannot have run into another."""
        if word.position is None or word.end is None:
            return True
        return not word.spans_lines and word.end.column - 1 <= self._public_length(word.end)

    def problem(self, message: Text, position: Position | None, volume: str | None, hint: Text | None) -> Problem:
        """Return a problem that quotes only what is public now."""
        problem = Problem("", self._source.filename, position, volume)
        self._word(problem, message, hint)
        return problem

    def deferred_problem(
        self, message: Text, position: Position | None, volume: str | None, hint: Text | None
    ) -> Problem:
        """Return a problem that gets its text from `word_problems`, when more is known about its line."""
        problem = Problem("", self._source.filename, position, volume)
        self._templates.append((problem, message, hint))
        return problem

    def word_problems(self) -> None:
        """Give each deferred problem its text, with what is public by now."""
        for problem, message, hint in self._templates:
            self._word(problem, message, hint)

    def _word(self, problem: Problem, message: Text, hint: Text | None) -> None:
        problem.message = self._filled(message)
        if hint is not None:
            problem.hint = self._filled(hint)
        line = self._source.line(problem.position)
        if problem.position is None or line is None:
            return
        problem.lookalike = lookalike(line)
        length = self._public_length(problem.position)
        if _end_of(self._punctuation, line, length) == len(line):
            problem.source_line = line
        elif length:
            problem.source_line = line[: _end_of(_SEPARATOR, line, length)] + REDACTED

    def _filled(self, text: Text) -> str:
        if isinstance(text, str):
            return text
        return "".join(part if isinstance(part, str) else self._quoted(part) for part in text)

    def _quoted(self, part: Interpolation[object]) -> str:
        if not isinstance(part.value, Word):
            return str(part.value)
        if not self.is_public(part.value):
            return REDACTED
        text = without_credentials(part.value.text)  # a parameter may have supplied a URL
        return printable(text) if part.format_spec == "bare" else shown(text)

    def _public_length(self, position: Position) -> int:
        """Return the length of the start of a line that has only public slices, and punctuation between them."""
        number = position.line
        if number not in self._lengths:
            line, length = self._source.line(position) or "", 0
            for start, end in sorted((*self._syntax.get(number, ()), *self._options.get(number, ()))):
                if start > _end_of(self._punctuation, line, length):
                    break
                length = max(length, end)
            self._lengths[number] = length
        return self._lengths[number]


def _end_of(pattern: re.Pattern[str], line: str, start: int, end: int | None = None) -> int:
    """Return where a pattern that matches at `start` ends."""
    found = pattern.match(line, start, len(line) if end is None else end)
    return start if found is None else found.end()


def _start_of(pattern: re.Pattern[str], line: str, start: int, end: int | None = None) -> int:
    """Return where a pattern next matches."""
    found = pattern.search(line, start, len(line) if end is None else end)
    return start if found is None else found.start()
