"""Collection of a spec's problems, and the exception that reports them."""

from collections.abc import Iterable
from itertools import islice
lazy import difflib

from .problem import Problem
from .redaction import Redactor, Text
from .source import Position, Source
from .spec import Spec

PROBLEMS_MAX = 1000
CANDIDATES_MAX = 1000
COMPARISONS_MAX = 50_000


class SpecError(ValueError):
    """An invalid spec. `problems` lists everything that is wrong with it, in order of position.

    `partial` holds the volumes that could be parsed, so that `link` can check them for more problems. `flawed` names
    those that were only partly parsed: an option that seems absent from them may have been written.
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
        self.redactor = Redactor(source)
        self.volume: str | None = None  # the volume being parsed
        self.found: list[Problem] = []
        self.muted = False  # set while the parser skips text that is already known to be invalid
        self._left_out = False
        self._comparisons = COMPARISONS_MAX

    def add(self, message: Text, position: Position | None, hint: Text | None = None) -> Problem | None:
        """Record a problem in the current volume, and return it unless it is dropped.

        Text from the spec belongs in a template string, as a `Word`, so that it can be redacted.
        """
        if self.muted:
            return None
        if len(self.found) >= PROBLEMS_MAX:
            self._left_out = True
            return None
        self.found.append(self.redactor.deferred_problem(message, position, self.volume, hint))
        return self.found[-1]

    def nearest(self, word: str, candidates: Iterable[str]) -> str | None:
        """Return the candidate closest to `word`, or None. Each spec has a budget of `COMPARISONS_MAX` comparisons."""
        if self._comparisons <= 0:
            return None
        compared = list(islice(candidates, CANDIDATES_MAX))
        self._comparisons -= len(compared)
        return nearest(word, compared)

    def raise_found(self, partial: Spec | None = None, flawed: frozenset[str] = frozenset()) -> None:
        """Raise `SpecError` if any problem was recorded."""
        if not self.found:
            return
        self.redactor.word_problems()
        found = sorted(self.found, key=lambda problem: problem.position or Position(0, 0))
        if self._left_out:
            last = found[-1].position
            found.append(Problem(f"there are more errors; the first {PROBLEMS_MAX} are shown", found[-1].file, last))
        raise SpecError(found, partial, flawed)


def nearest(word: str, candidates: Iterable[str]) -> str | None:
    """Return the candidate closest to `word`, or None if none is similar. Only the first `CANDIDATES_MAX` count."""
    alike = [
        candidate
        for candidate in islice(candidates, CANDIDATES_MAX)
        if abs(len(candidate) - len(word)) <= 3 and len(candidate) <= 100
    ]
    close = difflib.get_close_matches(word, alike, n=1, cutoff=0.6)
    return close[0] if close else None
