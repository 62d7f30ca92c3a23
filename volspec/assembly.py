"""Assembly of volumes into a `Spec`, with the same name and reference checks for volfiles, YAML and Python."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain

import attrs

from .errors import Problems
from .problem import Problem, shown
from .source import FIRST, WORD_SIZE_MAX, Position, Source, canonical, forbidden
from .spec import Spec
from .volume import Option, Volume, Word

type VolumeValues = tuple[str, str, Mapping[str, str], Sequence[str]]


@attrs.define(eq=False, repr=False)
class Draft:
    """A volume that is being parsed."""

    name: Word | None  # None if it could not be parsed
    type: Word | None = None
    options: list[Option] = attrs.field(factory=list)
    subvolumes: list[Word] = attrs.field(factory=list)
    flawed: bool = False  # a part could not be parsed, so an option that seems absent may have been written


class Assembly:
    """Collects drafts in file order, checks their names and references, and builds the `Spec`."""

    def __init__(self, problems: Problems, *, start: Position | None = FIRST, last_option_wins: bool = False) -> None:
        self.volumes: dict[str, Volume] = {}
        self.name_lost = False  # see `Spec.name_lost`: an unknown subvolume may be the unnamed volume
        self._problems = problems
        self._start = start  # where to report a spec without volumes
        self._last_option_wins = last_option_wins
        self._undefined: list[tuple[Problem, Word]] = []
        self._flawed: set[str] = set()

    def add(self, draft: Draft) -> None:
        """Check a completely parsed volume and add it to the spec."""
        self._problems.volume = draft.name.text if draft.name is not None else None
        self._problems.redactor.end_volume(draft.type)
        options = self._options(draft.options)
        self._check_subvolumes(draft)
        if draft.name is None:
            self.name_lost = True
            return
        name = draft.name.text
        if draft.flawed:
            self._flawed.add(name)
        if draft.type is None and not draft.flawed:
            example = "type: storage/posix" if self._problems.source.is_yaml else "type storage/posix"
            hint = f"say first what it is: `{example}`, for example"
            self._problems.add(f"volume {shown(name)} has no type", draft.name.position, hint)
        if (first := self.volumes.get(name)) is not None:
            hint = f"the first is {_at(first.name.position)}; give this one another name"
            self._problems.add(f"volume {shown(name)} is defined again", draft.name.position, hint)
            self.name_lost = True
            return
        self.volumes[name] = Volume(draft.name, draft.type or Word(""), options, tuple(draft.subvolumes))

    def _options(self, options: list[Option]) -> tuple[Option, ...]:
        """Return the options with one entry per key. Report duplicates unless the last one is meant to win."""
        kept: dict[str, Option] = {}
        for option in options:
            key = option.key.text
            if (first := kept.get(key)) is not None and not self._last_option_wins:
                hint = f"its value is already given {_at(first.key.position)}; keep one of them"
                self._problems.add(t"option {option.key} is given twice", option.key.position, hint)
            kept[key] = option
        return tuple(kept.values())

    def _check_subvolumes(self, draft: Draft) -> None:
        own_name = draft.name.text if draft.name is not None else None
        seen = set()
        follows_unknown = False  # if so, this may be the key and the value of an option that lacks its keyword
        for word in draft.subvolumes:
            name = word.text
            is_known = name in self.volumes or name in seen or name == own_name
            if is_known:
                self._problems.redactor.reveal(word)
            elif not follows_unknown and not self._problems.source.begins_line(word.position):
                self._problems.redactor.reveal_label(word)
            follows_unknown |= not is_known
            if name in seen:
                hint = "write each subvolume once: a child is told apart by its name"
                self._problems.add(t"subvolume {word} is named twice", word.position, hint)
            elif name == own_name:
                hint = "name the volumes below it, which stand earlier in the file"
                self._problems.add(f"volume {shown(name)} has itself as a subvolume", word.position, hint)
            elif name not in self.volumes and not self.name_lost:
                problem = self._problems.add(t"subvolume {word} is not defined before its use", word.position)
                if problem is not None:
                    self._undefined.append((problem, word))
            seen.add(name)

    def finish(self) -> Spec:
        """Return the `Spec`, or raise `SpecError` with all the problems found."""
        self._problems.volume = None
        if not self.volumes and not self._problems.found:
            example = "volumes: {NAME: {type: TYPE}}" if self._problems.source.is_yaml else "volume NAME"
            self._problems.add("no volume in this spec", self._start, f"write at least one: `{example}`")
        for problem, word in self._undefined:
            problem.hint = self._hint_for_undefined(word)
        source, redactor = self._problems.source, self._problems.redactor
        top = next(reversed(self.volumes), "")
        spec = Spec(
            self.volumes, top, filename=source.filename, source=source, name_lost=self.name_lost, redactor=redactor
        )
        self._problems.raise_found(spec, frozenset(self._flawed))
        return spec

    def _hint_for_undefined(self, word: Word) -> str:
        """Return the hint for an undefined subvolume. Reveal the word if it turns out to be meant as a name."""
        if (later := self.volumes.get(word.text)) is not None:
            self._problems.redactor.reveal(word)
            return f"it is defined {_at(later.name.position)}; move that volume above this one"
        near = self._problems.nearest(word.text, reversed(self.volumes))
        if near is not None:
            self._problems.redactor.reveal_misspelling(word, near)
            return f"did you mean {shown(near)}?"
        return "define that volume above this one"


def build(volumes: Iterable[VolumeValues], filename: str = "<python>") -> Spec:
    """Build a `Spec` from a `(name, type, options, subvolumes)` tuple per volume, children before parents.

        build([("a", "storage/posix", {"directory": "/srv/a"}, []), ("top", "debug/trace", {}, ["a"])])

    Values are taken literally: `${name}` is not a parameter, and backticks run no command. Raises `SpecError`, without
    positions.
    """
    problems = Problems(Source(filename, ""))
    assembly = Assembly(problems, start=None)
    for name, kind, options, subvolumes in volumes:
        problems.volume = name
        labels = [(text, shown(text)) for text in chain((name, kind), options, subvolumes)]
        values = [(value, f"the value of {shown(key)}") for key, value in options.items()]
        for text, what in labels + values:
            if wrong := forbidden(text):
                problems.add(f"{wrong} in {what}", None, "no name or value can hold it")
            elif len(text) > WORD_SIZE_MAX:
                problems.add(f"a word of {len(text)} characters; {WORD_SIZE_MAX} at most", None)
        words = [Option(_word(key), _word(value)) for key, value in options.items()]
        assembly.add(Draft(_word(name), _word(kind), words, [_word(child) for child in subvolumes]))
    return assembly.finish()


def _at(position: Position | None) -> str:
    return f"at line {position.line}" if position is not None else "earlier"


def _word(text: str) -> Word:
    return Word(text if forbidden(text) else canonical(text))
