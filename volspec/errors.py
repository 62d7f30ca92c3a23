"""All problems of one spec: how they are collected, and the error that carries them."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from .problem import Problem
from .problem import printable as printable  # other folders import it from here
from .source import Position, Source
from .spec import Spec

PROBLEMS_MAX = 1000
CANDIDATES_MAX = 1000
COMPARISONS_MAX = 50_000


class SpecError(ValueError):
    """A spec that cannot be used. `problems` lists all that is wrong with it, in order of position.

    `partial` has the volumes that could be read, so that `link` can look for more problems in them. `flawed` names
    those of them that could be read in part only: an option that seems absent there may have been written.
    """

    def __init__(
        self, problems: Iterable[Problem], partial: Spec | None = None, flawed: frozenset[str] = frozenset()
    ) -> None:
        self.problems = list(problems)
        self.partial = partial
        self.flawed = flawed
        super().__init__(self.problems)

    def __str__(self) -> str:
        return "\n".join(problem.render() for problem in self.problems)


class Problems:
    """Collects the problems of one source, up to a limit."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self.volume: str | None = None  # the volume being read
        self.found: list[Problem] = []
        self.muted = False  # while the parser skips text that makes no sense anyway
        self._left_out = False
        self._comparisons = COMPARISONS_MAX

    def add(self, message: str, position: Position | None, hint: str | None = None) -> Problem:
        """Note a problem in the volume being read."""
        problem = Problem(message, self.source.filename, position, self.volume, hint)
        if self.muted:
            return problem
        if len(self.found) < PROBLEMS_MAX:
            problem.source_line = self.source.line(position)
            self.found.append(problem)
        else:
            self._left_out = True
        return problem

    def nearest(self, word: str, candidates: Iterable[str]) -> str | None:
        """The candidate that `word` was probably meant to be. None after `COMPARISONS_MAX` comparisons in one spec."""
        if self._comparisons <= 0:
            return None
        compared = list(islice(candidates, CANDIDATES_MAX))
        self._comparisons -= len(compared)
        return nearest(word, compared)

    def raise_found(self, partial: Spec | None = None, flawed: frozenset[str] = frozenset()) -> None:
        """Raise `SpecError` if anything was found."""
        if not self.found:
            return
        found = sorted(self.found, key=lambda problem: problem.position or Position(0, 0))
        if self._left_out:
            last = found[-1].position
            found.append(Problem(f"there are more errors; the first {PROBLEMS_MAX} are shown", found[-1].file, last))
        raise SpecError(found, partial, flawed)


def nearest(word: str, candidates: Iterable[str]) -> str | None:
    """The candidate most like `word`; None if none is similar. Looks at the first `CANDIDATES_MAX` candidates."""
    import difflib  # here: only a mistake needs it

    alike = [
        candidate
        for candidate in islice(candidates, CANDIDATES_MAX)
        if abs(len(candidate) - len(word)) <= 3 and len(candidate) <= 100
    ]
    close = difflib.get_close_matches(word, alike, n=1, cutoff=0.6)
    return close[0] if close else None
