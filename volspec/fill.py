r"""Expansion of the special characters in a word: escapes, parameters and commands in backticks.

`${name}` is replaced by a value that the caller supplies. The value is never parsed as spec text and stays within that
one word, so it cannot inject volumes or parameters.

A literal `${` is written `\${`. In a volfile this works only inside a string (`"\${"`), where a backslash escapes any
character. In YAML, each literal backslash directly before `${` must be doubled.

Backticks are special only in volfiles.
"""

import os
import re
import subprocess
from collections.abc import Callable, Mapping

from .errors import Problems
from .problem import shown
from .redaction import Text
from .source import FILE_SIZE_MAX, FIRST, FORBIDDEN_CLASS, WORD_SIZE_MAX, Position, canonical, forbidden
from .volume import Word

COMMAND_OUTPUT_MAX = 64 << 10

type Params = Mapping[str, str | int | os.PathLike[str]]
"""The values for `${NAME}` in a spec, by name."""
type CommandRunner = Callable[[str], str]
"""Receives the text of a command in backticks, and returns its output."""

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
"""Compiled on first use and cached by `re`, because few specs contain such words."""
_YAML_PARAMETER = rf"(\\*)\$\{{({_NAME}\}})?"

COMMAND_REFUSED = "a back-tick, which would run a command"
NO_COMMANDS = (
    r'write it as "\`" in a string; to run commands (never unasked), pass command_runner= to parse() or load()'
)


class Flaw(Exception):
    """An invalid word. `offset` is the position within the word, and `hint` suggests a correction."""

    def __init__(self, message: Text, offset: int = 0, hint: Text | None = None) -> None:
        super().__init__()
        self.message, self.offset, self.hint = message, offset, hint


def texts_of(params: Params) -> dict[str, str]:
    """Convert parameter values to strings. Raise `TypeError` for a value that is not a string, path or number."""
    if not isinstance(params, Mapping):
        raise TypeError(f"params has values by their names: write {{'dir': '/srv'}}, not a {type(params).__name__}")
    for name, value in params.items():
        if not isinstance(value, str | bytes | int | float | os.PathLike):
            raise TypeError(f"params has texts, paths and numbers, but {name!r} is a {type(value).__name__}")
    return {name: _text_of(value) for name, value in params.items()}


def _text_of(value: str | float | os.PathLike[str]) -> str:
    if isinstance(value, int | float):
        return str(value)
    text = os.fsdecode(value)
    is_for_any_host = isinstance(value, os.PathLike) and not os.path.splitdrive(text)[0]
    return text.replace(os.sep, "/") if is_for_any_host else text  # `Path("/srv/a")` may name a server's directory


class Filler:
    """Expands words with one set of parameters. Each method returns the text, or None after recording a problem."""

    def __init__(self, problems: Problems, params: Params | None, command_runner: CommandRunner | None) -> None:
        self._problems = problems
        self._params = texts_of(params or {})
        self.unused = set(self._params)
        """Parameters that were supplied but that no word has used so far."""
        self.used_at: dict[Position, tuple[str, ...]] = {}
        """The parameters used by each word that has any, keyed by the word's position."""
        self.may_skip_commands = False
        """Without a runner, keep the text of a command instead of refusing it."""
        self.skipped_at: set[Position] = set()
        self._position = self._end = FIRST  # of the word that is being expanded
        self._in_word: list[str] = []
        self._run = command_runner
        self._command_failed = False
        self._characters_left = FILE_SIZE_MAX  # the remaining budget for parameter and command output

    def bare(self, raw: str, position: Position) -> str | None:
        """Expand an unquoted word of a volfile. On Windows, one that starts with a drive or share keeps backslashes."""
        end = position._replace(column=position.column + len(raw))
        if os.path.splitdrive(raw)[0] and not re.search(r'\\[ \t"]|`', raw):
            names = raw.split("\\")
            return self._word(position, end, lambda: "\\".join(self._pieces(name, quoted=False) for name in names))
        return self._word(position, end, lambda: self._pieces(raw, quoted=False))

    def string(self, raw: str, position: Position) -> str | None:
        """Expand a volfile string. `raw` is the text between the quotes, and `position` that of the opening quote."""
        end = position._replace(column=position.column + len(raw) + 2)
        return self._word(position, end, lambda: self._pieces(raw, quoted=True))

    def scalar(self, text: str, position: Position, end: Position, *, parameters: bool = True) -> str | None:
        """Expand a YAML scalar."""
        return self._word(position, end, lambda: self._scalar(text, parameters))

    def _word(self, position: Position, end: Position, read: Callable[[], str]) -> str | None:
        self._in_word.clear()
        self._position, self._end = position, end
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
                    parts.append(self._parameter(text[2:-1], offset, piece))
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
        return half + self._parameter(name[:-1], 0, found)

    def _parameter(self, name: str, offset: int, found: re.Match[str]) -> str:
        value = self._params.get(name)
        if value is None:
            near = self._problems.nearest(name, self._params)
            given = f" ({shown(near)} is given)" if near is not None else ""
            # Unless it is a whole word or a component of a path, `${name}` may be some characters of a password.
            is_whole = found[0] in found.string.split("/")
            word = Word(name) if is_whole else self._part(name)
            hint = t"give it: --set {word:bare}=VALUE, or params={{{word}: VALUE}} in Python{given}"
            raise Flaw(t"no value is given for the parameter {word}", offset, hint)
        self.unused.discard(name)
        self._in_word.append(name)
        if wrong := forbidden(value):
            raise Flaw(f"the value of the parameter {shown(name)} holds {wrong}", offset)
        return self._within_limit(value, offset)

    def _command(self, text: str, offset: int) -> str:
        if self._run is None:
            if not self.may_skip_commands or len(text) < 2:
                raise Flaw(COMMAND_REFUSED, offset, NO_COMMANDS)
            self.skipped_at.add(self._position)
            return text
        if len(text) < 2:
            raise Flaw("a back-tick that is not closed on its line", offset, r'close it, or write "\`" in a string')
        if self._command_failed:  # the spec is already invalid, so run no more commands
            return ""
        command = self._part(text)
        try:
            output = self._run(text[1:-1])
        except (OSError, ValueError, subprocess.SubprocessError) as error:
            self._command_failed = True
            raise Flaw(t"the command {command} failed: {self._part(str(error))}", offset) from error
        if len(output) > COMMAND_OUTPUT_MAX:
            raise Flaw(t"the command {command} gave more than {COMMAND_OUTPUT_MAX} characters", offset)
        output = output.removesuffix("\n")
        if wrong := forbidden(output):
            raise Flaw(t"the output of the command {command} holds {wrong}", offset)
        return self._within_limit(output, offset)

    def _part(self, text: str) -> Word:
        """Return text that stems from the current word, for a message."""
        return Word(text, self._position, self._end)

    def _within_limit(self, filled_in: str, offset: int) -> str:
        self._characters_left -= len(filled_in)
        if self._characters_left < 0:
            raise Flaw(f"the parameters add more than {FILE_SIZE_MAX} characters to the spec", offset)
        return filled_in
