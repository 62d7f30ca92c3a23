r"""The special characters of a word: escapes, parameters, and commands in back-ticks.

`${name}` is replaced by a value that the caller gives. The value is never read as spec text: whatever is in it belongs
to that one word. So a value can add neither volumes nor parameters.

The two characters `${` themselves are written `\${`. In a volfile that works inside a string only (`"\${"`), where a
backslash makes any next character literal. In YAML each backslash that stands directly before them is doubled.
Back-ticks are special in a volfile only.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Callable, Mapping

from .errors import Problems
from .problem import shown
from .source import FILE_SIZE_MAX, FORBIDDEN_CLASS, WORD_SIZE_MAX, Position, canonical, forbidden

COMMAND_OUTPUT_MAX = 64 << 10

Params = Mapping[str, str | int | os.PathLike[str]]
CommandRunner = Callable[[str], str]

_NAME = r"[A-Za-z_][A-Za-z0-9_.-]*"
_PIECE = rf"""(?xs)
      (?P<escape>    \\ [^{FORBIDDEN_CLASS}]? )
    | (?P<command>   ` (?: [^`\\]++ | \\. )*+ ` )
    | (?P<tick>      ` )
    | (?P<parameter> \$\{{ {_NAME} \}} )
    | (?P<dollar>    \$\{{ )
    | (?P<forbidden> [{FORBIDDEN_CLASS}] )
    | [^\\`${FORBIDDEN_CLASS}]++ | \$
"""
"""Not compiled here, as few specs have such words. `re` keeps what it has compiled."""
_YAML_PARAMETER = rf"(\\*)\$\{{({_NAME}\}})?"

_NO_COMMANDS = (
    r'write it as "\`" in a string; to run commands (never unasked), pass command_runner= to parse() or load()'
)


class Flaw(Exception):
    """A word cannot be read. `offset` is the place in the word; `hint` says what to write instead."""

    def __init__(self, message: str, offset: int = 0, hint: str | None = None) -> None:
        super().__init__(message)
        self.message, self.offset, self.hint = message, offset, hint


def texts_of(params: Params) -> dict[str, str]:
    """TypeError: a value is neither a text nor a path nor a number."""
    if not isinstance(params, Mapping):
        raise TypeError(f"params has values by their names: write {{'dir': '/srv'}}, not {params!r:.80}")
    try:
        return {
            name: str(value) if isinstance(value, int | float) else os.fsdecode(value) for name, value in params.items()
        }
    except TypeError:
        raise TypeError(f"params has texts, paths and numbers: write {{'dir': '/srv'}}, not {params!r:.80}") from None


class Filler:
    """Reads words with one set of parameters. Each method returns the text, or None if it noted a problem."""

    def __init__(self, problems: Problems, params: Params | None, command_runner: CommandRunner | None) -> None:
        self._problems = problems
        self._params = texts_of(params or {})
        self.unused = set(self._params)
        """Parameters that were given, but not used by any word so far."""
        self.used_at: dict[Position, tuple[str, ...]] = {}
        """The parameters in each word that has any, by the position of the word."""
        self._in_word: list[str] = []
        self._run = command_runner
        self._command_failed = False
        self._characters_left = FILE_SIZE_MAX  # that parameters and commands may add

    def bare(self, raw: str, position: Position) -> str | None:
        """A bare word of a volfile."""
        return self._word(position, lambda: self._pieces(raw, quoted=False))

    def string(self, raw: str, position: Position) -> str | None:
        """A string of a volfile. `raw` is the text between the quotes, `position` that of the first quote."""
        return self._word(position, lambda: self._pieces(raw, quoted=True))

    def scalar(self, text: str, position: Position, *, parameters: bool = True) -> str | None:
        """A YAML scalar."""
        return self._word(position, lambda: self._scalar(text, parameters))

    def _word(self, position: Position, read: Callable[[], str]) -> str | None:
        self._in_word.clear()
        try:
            text = canonical(read())
            if len(text) > WORD_SIZE_MAX:
                raise Flaw(f"a word of {len(text)} characters; {WORD_SIZE_MAX} at most")
        except Flaw as flaw:
            where = position._replace(column=position.column + flaw.offset)
            self._problems.add(flaw.message, where, flaw.hint)
            return None
        if self._in_word:
            self.used_at[position] = tuple(self._in_word)
        return text

    def _pieces(self, raw: str, *, quoted: bool) -> str:
        parts = []
        for piece in re.finditer(_PIECE, raw):
            text, offset = piece[0], piece.start() + quoted
            match piece.lastgroup:
                case None:
                    parts.append(text)
                case "escape" if quoted:
                    parts.append(text[1:])
                case "escape":
                    hint = r'write the word in quotes, with each backslash doubled: "a\\b"'
                    raise Flaw("a backslash outside a string", offset, hint)
                case "parameter":
                    parts.append(self._parameter(text[2:-1], offset))
                case "dollar":
                    hint = r'write ${name}, or "\${" in quotes for the two characters themselves'
                    raise Flaw("'${' does not begin a parameter", offset, hint)
                case "forbidden":
                    raise Flaw(f"{forbidden(text)} in a word", offset, "no name or value can hold it")
                case _:
                    parts.append(self._command(text, offset))
        return "".join(parts)

    def _scalar(self, text: str, parameters: bool) -> str:
        if wrong := forbidden(text):
            raise Flaw(f"{wrong} in a word", hint="no name or value can hold it")
        return re.sub(_YAML_PARAMETER, self._yaml_parameter, text) if parameters and "${" in text else text

    def _yaml_parameter(self, found: re.Match[str]) -> str:
        backslashes, name = found[1], found[2]
        half = "\\" * (len(backslashes) // 2)
        if len(backslashes) % 2:
            return half + "${" + (name or "")
        if name is None:
            hint = r"write ${name}, or \${ for the two characters themselves"
            raise Flaw("'${' does not begin a parameter", hint=hint)
        return half + self._parameter(name[:-1], 0)

    def _parameter(self, name: str, offset: int) -> str:
        value = self._params.get(name)
        if value is None:
            near = self._problems.nearest(name, self._params)
            given = f" ({shown(near)} is given)" if near is not None else ""
            hint = f"give it: --set {name}=VALUE, or params={{{name!r}: VALUE}} in Python{given}"
            raise Flaw(f"no value is given for the parameter {shown(name)}", offset, hint)
        self.unused.discard(name)
        self._in_word.append(name)
        if wrong := forbidden(value):
            raise Flaw(f"the value of the parameter {shown(name)} holds {wrong}", offset)
        return self._within_limit(value, offset)

    def _command(self, text: str, offset: int) -> str:
        if self._run is None:
            raise Flaw("a back-tick, which would run a command", offset, _NO_COMMANDS)
        if len(text) < 2:
            raise Flaw("a back-tick that is not closed on its line", offset, r'close it, or write "\`" in a string')
        if self._command_failed:  # the spec cannot be used any more: run no further command
            return ""
        try:
            output = self._run(text[1:-1])
        except (OSError, ValueError, subprocess.SubprocessError) as error:
            self._command_failed = True
            raise Flaw(f"the command {shown(text)} failed: {shown(str(error))}", offset) from error
        if len(output) > COMMAND_OUTPUT_MAX:
            raise Flaw(f"the command {shown(text)} gave more than {COMMAND_OUTPUT_MAX} characters", offset)
        output = output.removesuffix("\n")
        if wrong := forbidden(output):
            raise Flaw(f"the output of the command {shown(text)} holds {wrong}", offset)
        return self._within_limit(output, offset)

    def _within_limit(self, filled_in: str, offset: int) -> str:
        self._characters_left -= len(filled_in)
        if self._characters_left < 0:
            raise Flaw(f"the parameters add more than {FILE_SIZE_MAX} characters to the spec", offset)
        return filled_in
