"""Problems and remedies as text: the fact, then one hint per line.

Everything that shows a problem to the user goes through this module: `status`, warnings, log records and errors. No
code reads the result. The input may come from a peer, so commands are quoted and control characters are escaped.
"""

import math
import re
import shlex
import string
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from time import localtime, strftime, time

from attrs import field, frozen

from volgraph.volspec.problem import printable

from .. import host
from ..following import Lag
from ..linking.redaction import redacted
from .problems import SPEC, Problem, Remedy
from .units import with_units

# --- numbers and times ------------------------------------------------------------------------------------------------


def counted(count: int, noun: str) -> str:
    """Format a count with a regular noun: `1 object`, `1,200 objects`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def prose_list(words: Iterable[str], conjunction: str = "and") -> str:
    """Join words as in a sentence: `a`, `a and b`, `a, b and c`."""
    *others, last = [*words] or [""]
    return f"{', '.join(others)} {conjunction} {last}" if others else last


def missed(count: int) -> str:
    """Return the entry in `NodeStatus.health` for a stale replica, or "" if `count` is 0."""
    return f"misses {count}" if count else ""


def duration(seconds: float) -> str:
    """Format a duration as `20 s`, `3 min`, `5 h` or `2 days`, rounded up so that estimates err on the long side."""
    for unit, size, least in (("days", 86400, 172800), ("h", 3600, 7200), ("min", 60, 60)):
        if seconds > least:
            return f"{math.ceil(seconds / size)} {unit}"
    return f"{math.ceil(seconds)} s"


def moment(seconds: float) -> str:
    """Format a local time as `14:03` if it is today, otherwise as `2025-12-31 14:03`."""
    then, now = localtime(seconds), localtime(time())
    return strftime("%H:%M" if then[:3] == now[:3] else "%Y-%m-%d %H:%M", then)


def human(size: int) -> str:
    """Format a number of bytes, such as `7.5 GiB`."""
    number, unit = float(size), "B"
    for unit in ("B", "KiB", "MiB", "GiB", "TiB", "PiB"):
        if number < 1024 or unit == "PiB":
            break
        number /= 1024
    return f"{number:.0f} {unit}" if unit == "B" or number >= 99.95 else f"{number:.1f} {unit}"


def lag_text(lag: Lag) -> str:
    """Format the state of an asynchronous copy: `in sync`, or `40 s and 12.0 MiB behind`."""
    if lag.objects:
        return f"{duration(lag.seconds)} and {human(lag.bytes)} behind"
    if lag.in_sync:
        return "in sync"
    return f"unconfirmed for {duration(lag.seconds)}" if lag.seconds else "unconfirmed"


# --- suggested command lines ------------------------------------------------------------------------------------------

_PLAIN = frozenset(string.ascii_letters + string.digits + "%+,-./:@_")
_ESCAPES = {7: r"\a", 8: r"\b", 9: r"\t", 10: r"\n", 11: r"\v", 12: r"\f", 13: r"\r"}


@frozen
class SpecWords:
    """A spec as the user named it, with the options that control how it is read."""

    name: str
    options: Sequence[str] = field(default=(), repr=False)  # they may hold secrets

    def command(self, command: str, *words: str, path: str = "", after: str = "") -> str:
        """Return a command line such as `volgraph accept photos.vol b`.

        With `path`, the spec becomes `photos.vol:/path`. `after` is an argument that follows the spec. Secret
        parameters are redacted.
        """
        return self.line(["volgraph", command, *words, f"{SPEC}:{path}" if path else SPEC, *filter(None, [after])])

    def line(self, argv: Sequence[str], on_server: bool = False) -> str:
        """Return the command of a remedy, quoted for this host's shell, or for that of a Linux server."""
        words = self.expand(argv)
        if host.IS_WINDOWS and not on_server:
            return " ".join(map(windows_quoted, words))
        return " ".join(sh_quoted(w) if "'" in w or not w.isprintable() else shlex.quote(w) for w in words)

    def expand(self, argv: Sequence[str]) -> tuple[str, ...]:
        """Replace the placeholder in a command with the spec, and insert the options after the subcommand."""
        if not names_spec(argv):
            return tuple(argv)
        words = [self.name + word.removeprefix(SPEC) if _is_spec(word) else word for word in argv]
        if words[1:2] == ["reload"]:  # it takes no options: each process uses its own
            return tuple(words)
        return (*words[:2], *redacted(self.options), *words[2:])

    def resolve(self, remedy: Remedy) -> Remedy:
        """Return a remedy without placeholders."""
        remedy = with_units(remedy, self.name)
        return Remedy(self.fill(remedy.purpose), self.expand(remedy.argv), remedy.host, remedy.urgent)

    def resolve_problem(self, problem: Problem) -> Problem:
        """Return a problem without placeholders."""
        remedies = tuple(map(self.resolve, problem.remedies))
        return Problem(problem.code, problem.node, self.fill(problem.message), remedies, problem.impact)

    def fill(self, text: str) -> str:
        """Replace the placeholder in a message or a purpose."""
        return text.replace(SPEC, "the spec" if self.name == UNNAMED.name else self.name)


UNNAMED = SpecWords("SPEC")
"""Stands for a spec that is not a file, or whose name is unknown."""


def names_spec(argv: Sequence[str]) -> bool:
    return any(map(_is_spec, argv))


def _is_spec(word: str) -> bool:
    return word == SPEC or word.startswith(f"{SPEC}:")


def quoted(name: str) -> str:
    """Quote a name for this host's shell if needed."""
    return windows_quoted(name) if host.IS_WINDOWS else sh_quoted(name)


def windows_quoted(name: str) -> str:
    """Quote a name for both cmd and PowerShell if needed.

    The two have only double quotes in common, and no escape. So a character that either interprets in double quotes is
    written as `<U+0025>`, which the command line reads back with `windows_unescaped`.
    """
    is_plain = name and all(char.isalnum() or char in "+-./:=\\_" for char in name)
    return name if is_plain else f'"{_windows_escaped(name)}"'


def _windows_escaped(name: str) -> str:
    active = {found.start() for found in re.finditer(r'[%!$`"\u201c-\u201e]|<(?=U\+)|\\\Z', name)}
    return "".join(
        f"<U+{ord(char):04X}>" if index in active or not char.isprintable() else char for index, char in enumerate(name)
    )


def windows_unescaped(word: str) -> str:
    """Undo the escapes of `windows_quoted`. A word that it cannot have written, as with an escaped slash, is kept."""
    name = re.sub(r"<U\+(?!0000)((?:10|[1-9A-F])?[0-9A-F]{4})>", lambda found: chr(int(found[1], 16)), word)
    return name if _windows_escaped(name) == word else word


def sh_quoted(name: str) -> str:
    """Quote a name for a POSIX shell if needed, using `$'\\n'` escapes for unprintable characters."""
    if name and all(char in _PLAIN or (char >= "\x80" and char.isprintable()) for char in name):
        return name
    if "'" in name and name.isprintable() and not set(name) & set('"$\\`!'):
        return f'"{name}"'
    pieces = []
    for visible, run in groupby(name, str.isprintable):
        text = "".join(run)
        if visible:
            pieces.append("'" + text.replace("'", "'\\''") + "'")
        else:
            escaped = "".join(_ESCAPES.get(byte, f"\\{byte:03o}") for byte in _encoded(text))
            pieces.append(f"$'{escaped}'")
    return ("" if pieces and pieces[0][0] == "'" else "''") + "".join(pieces)


def _encoded(text: str) -> bytes:
    try:
        return host.fsencode(text)
    except UnicodeEncodeError:  # JSON from a peer may contain any surrogate
        return text.encode(errors="surrogatepass")


# --- problems and remedies --------------------------------------------------------------------------------------------


def advice(remedy: Remedy, spec: SpecWords = UNNAMED) -> str:
    """Word a remedy: `if it is new, run: volgraph accept mirror.vol b`."""
    remedy = with_units(remedy, spec.name)
    parts = [spec.fill(remedy.purpose)]
    if remedy.argv:
        parts.append(f"run{f' on {remedy.host}' if remedy.host else ''}: {spec.line(remedy.argv, bool(remedy.host))}")
    return printable(", ".join(filter(None, parts)))


def hint(remedy: Remedy, spec: SpecWords = UNNAMED) -> str:
    """Return the line for one remedy."""
    return f"hint: {advice(remedy, spec)}"


def hints(remedies: Iterable[Remedy], spec: SpecWords = UNNAMED) -> list[str]:
    """Return one line for each distinct remedy."""
    return list(dict.fromkeys(hint(remedy, spec) for remedy in remedies))


def lines(*problems: Problem, spec: SpecWords = UNNAMED) -> Iterator[str]:
    """Yield each fact, then one hint per line. A hint that several problems share follows the first of them."""
    seen = set[str]()
    for problem in problems:
        yield printable(spec.fill(problem.message))
        for line in hints(problem.remedies, spec):
            if line not in seen:
                seen.add(line)
                yield line


def one_line(fact: str, remedies: Iterable[Remedy], spec: SpecWords = UNNAMED) -> str:
    """Return a fact with its hints on one line, for a log record or a text field."""
    return "; ".join(filter(None, [spec.fill(fact), *hints(remedies, spec)]))


# --- errors that carry remedies ---------------------------------------------------------------------------------------


def refusal(code: int, message: str, *remedies: Remedy, cause: str = "", spec: SpecWords = UNNAMED) -> OSError:
    """Return the OSError for an errno, with `message` in place of the errno's text, and with remedies.

    `cause` is a problem code, for a caller that reports the error as a `Problem` or must tell causes apart.
    """
    error = OSError(code, spec.fill(message))
    error.cause = cause  # type: ignore[attr-defined]
    return with_remedies(error, remedies, spec)


def cause_of(error: BaseException) -> str:
    """Return the problem code of an error, or ""."""
    return getattr(error, "cause", "")


def with_remedies(error: OSError, remedies: Sequence[Remedy], spec: SpecWords = UNNAMED) -> OSError:
    """Set the remedies of an error, and return it.

    A traceback shows them as notes. Without `spec` they keep the placeholder, so that a caller that knows the spec can
    set them again.
    """
    remedies = tuple(remedies if spec == UNNAMED else map(spec.resolve, remedies))
    shown = hints(remedies)
    error.__notes__ = [*other_notes(error), *shown]
    error.remedies, error.hints = remedies, shown  # type: ignore[attr-defined]
    return error


def remedies_of(error: BaseException) -> tuple[Remedy, ...]:
    """Return the remedies of an error, if it has any."""
    return getattr(error, "remedies", ())


def other_notes(error: BaseException) -> list[str]:
    """Return the notes of an error that do not stand for its remedies."""
    return [note for note in getattr(error, "__notes__", ()) if note not in getattr(error, "hints", ())]
