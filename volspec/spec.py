"""A whole spec as a value."""

from __future__ import annotations

import os

import attrs

from .lookalikes import lookalike
from .printer import to_vol, to_yaml
from .problem import Problem
from .source import Position, Source
from .volume import Volume


@attrs.define(eq=False)
class Spec:
    """The volumes of a graph, children before parents. `top` is the volume that is used: the last, unless one is
    chosen.

    Two specs are equal if they have the same volumes in the same order and the same top, wherever they were written.
    """

    volumes: dict[str, Volume]
    top: str = attrs.field(default=attrs.Factory(lambda self: next(reversed(self.volumes)), takes_self=True))
    filename: str = "<python>"
    source: Source | None = attrs.field(default=None, repr=False)
    unused_params: frozenset[str] = frozenset()
    """Parameters that were given, but do not occur in the text."""
    name_lost: bool = attrs.field(default=False, repr=False)
    """Only of a text with mistakes: a volume has no name that can be read, or that of an earlier one. So a volume that
    seems absent may be there."""
    folder: str | None = attrs.field(default=None, repr=False)
    """Where relative paths in the spec begin: the folder of its file. None for a text without a file: it has none."""
    params_at: dict[Position, tuple[str, ...]] = attrs.field(factory=dict, repr=False)
    """The names of the parameters that filled each word, by the position of the word."""

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Spec):
            return NotImplemented
        return self.top == other.top and list(self.volumes.values()) == list(other.volumes.values())

    __hash__ = None  # type: ignore[assignment]

    def to_vol(self) -> str:
        """This spec as a volfile; `parse` reads it back equal."""
        return to_vol(self.volumes.values())

    def to_yaml(self) -> str:
        """This spec as YAML; `parse_yaml` reads it back equal."""
        return to_yaml(self.volumes.values())

    def warnings(self) -> list[str]:
        """Parameters that are given for nothing, and lines where a value probably has a character too many."""
        found = [f"parameter {name}: no ${{{name}}} in this spec" for name in sorted(self.unused_params)]
        for volume in self.volumes.values():
            for option in volume.options:
                position = option.value.position
                if position is None or self.source is None or option.value.text.isascii():
                    continue
                odd = lookalike(self.source.line(position) or "", dashes=False)
                found += [f"volume {volume.name}: line {position.line}, {odd}"] if odd else []
        return found

    def place_of_path(self, volume: str, path: object) -> str:
        """Where an option of a volume names this path, as people read it; "" if none does."""
        if volume not in self.volumes or not isinstance(path, str):
            return ""
        for option in self.volumes[volume].options:
            position = option.value.position
            if os.path.normpath(os.path.join(self.folder or "", option.value.text)) == os.path.normpath(path):
                line = f", line {position.line} of {self.filename}" if position is not None else ""
                return f"option {option.key.text} of volume {volume}{line}"
        return ""

    def problem(
        self, message: str, position: Position | None = None, volume: str | None = None, hint: str | None = None
    ) -> Problem:
        """A problem at the position of a word. For checks that need more than the text, such as those of `link`."""
        line = self.source.line(position) if self.source is not None else None
        return Problem(message, self.filename, position, volume, hint, line)
