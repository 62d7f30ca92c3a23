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

    def __str__(self) -> str:
        return self.text


@attrs.define
class Option:
    """One `option KEY VALUE` line."""

    key: Word
    value: Word


@attrs.define
class Volume:
    """One volume of a spec: its name, type, options and subvolumes, as written."""

    name: Word
    type: Word
    options: tuple[Option, ...] = ()
    subvolumes: tuple[Word, ...] = ()

    @property
    def option_map(self) -> dict[str, str]:
        """The options as text, in order."""
        return {option.key.text: option.value.text for option in self.options}
