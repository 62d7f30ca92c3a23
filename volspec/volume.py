"""One volume of a spec as written: its words and their positions. Types and options are not interpreted here."""

import attrs

from .source import Position


@attrs.define
class Word:
    """A name or value and its position, which is None if it was built in Python. Equality compares only the text.

    Bytes that are not valid UTF-8 appear in `text` as lone surrogates (`surrogateescape`), so any file name is
    preserved.
    """

    text: str
    position: Position | None = attrs.field(default=None, eq=False)
    end: Position | None = attrs.field(default=None, eq=False, repr=False)
    """The position after its last character in the source."""

    def __str__(self) -> str:
        return self.text

    @property
    def spans_lines(self) -> bool:
        """True for a YAML scalar that continues on another line."""
        return self.position is not None and self.end is not None and self.position.line != self.end.line

    def with_text(self, text: str) -> Word:
        """Return a word in the same place. An error may quote a part of a word if it may quote all of it."""
        return Word(text, self.position, self.end)


@attrs.define
class Option:
    """One `option KEY VALUE` line. Its `repr` omits the value, since only the type tells whether that is a secret."""

    key: Word
    value: Word = attrs.field(repr=False)


@attrs.define
class Volume:
    """One volume of a spec: its name, type, options and subvolumes, as written."""

    name: Word
    type: Word
    options: tuple[Option, ...] = attrs.field(default=(), repr=False)  # even a key may be a part of a password
    subvolumes: tuple[Word, ...] = ()

    @property
    def option_map(self) -> dict[str, str]:
        """The options as text, in order."""
        return {option.key.text: option.value.text for option in self.options}
