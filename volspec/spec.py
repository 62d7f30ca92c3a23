"""`Spec`: a parsed spec as a value."""

import errno
import os
from contextlib import ExitStack, suppress
lazy import tempfile

import attrs

from .durability import sync_directory, sync_file
from .lookalikes import lookalike
from .printer import to_vol, to_yaml
from .problem import Problem
from .redaction import Redactor, Text
from .source import Position, Source
from .volume import Volume

YAML_SUFFIXES = (".yaml", ".yml")


@attrs.define(eq=False)
class Spec:
    """The volumes of a graph, children before parents. `top` names the volume to use, by default the last.

    Two specs are equal if they have the same volumes in the same order and the same top, regardless of their source.
    """

    volumes: dict[str, Volume] = attrs.field(repr=lambda volumes: repr(list(volumes)))  # options may hold secrets
    top: str = attrs.field(default=attrs.Factory(lambda self: next(reversed(self.volumes)), takes_self=True))
    filename: str = "<python>"
    source: Source | None = attrs.field(default=None, repr=False)
    unused_params: frozenset[str] = frozenset()
    """Parameters that were supplied but do not occur in the text."""
    name_lost: bool = attrs.field(default=False, repr=False)
    """True if a volume's name is invalid or a duplicate, so that a volume that seems absent may exist.

    This happens only in a spec with errors.
    """
    folder: str | None = attrs.field(default=None, repr=False)
    """The base for relative paths: the directory of the spec's file. None if the spec did not come from a file."""
    params_at: dict[Position, tuple[str, ...]] = attrs.field(factory=dict, repr=False)
    """The names of the parameters substituted into each word, keyed by the word's position."""
    _skipped_commands: frozenset[Position] = attrs.field(default=frozenset(), repr=False)
    """The values whose command in backticks was not run. `link` accepts them only for options that it ignores."""
    redactor: Redactor = attrs.field(
        default=attrs.Factory(lambda self: Redactor(self.source or Source(self.filename, "")), takes_self=True),
        repr=False,
    )
    """Decides which parts of the source an error may quote."""

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Spec):
            return NotImplemented
        return self.top == other.top and list(self.volumes.values()) == list(other.volumes.values())

    __hash__ = None  # type: ignore[assignment]

    def to_vol(self) -> str:
        """Format this spec as a volfile, which `parse` reads back as an equal spec."""
        return to_vol(self.volumes.values())

    def to_yaml(self) -> str:
        """Format this spec as YAML, which `parse_yaml` reads back as an equal spec."""
        return to_yaml(self.volumes.values())

    def save(self, path: str | bytes | os.PathLike[str]) -> None:
        """Write this spec to a file: as YAML if its name ends in .yaml or .yml, else as a volfile.

        An existing file is replaced atomically and durably. The new one has mode 0600, because a spec may contain
        passwords. Relative paths are written unchanged, so they then start in the new file's directory.
        """
        filename = os.path.expanduser(os.fsdecode(path))
        text = self.to_yaml() if filename.lower().endswith(YAML_SUFFIXES) else self.to_vol()
        if os.path.exists(filename) and not os.path.isfile(filename):
            raise OSError(errno.EISDIR if os.path.isdir(filename) else errno.EINVAL, "Not a regular file", filename)
        target = os.path.realpath(filename)
        with ExitStack() as cleanup:
            try:
                fd, temporary = _private_file(os.path.dirname(target), cleanup)
            except OSError as error:
                error.filename = filename
                raise
            try:
                with open(fd, "wb") as file:
                    file.write(text.encode(errors="surrogateescape"))
                    file.flush()
                    sync_file(fd)
                os.replace(temporary, target)
            finally:
                with suppress(FileNotFoundError):
                    os.unlink(temporary)
        try:
            sync_directory(os.path.dirname(target))
        except OSError as error:  # some file systems cannot sync a directory, and a write-only one cannot be opened
            if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EACCES):
                raise

    def warnings(self) -> list[str]:
        """Return warnings about unused parameters, and about values that probably contain a stray character."""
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
        """Describe where an option of `volume` names this path, for a message. Return "" if none does."""
        if volume not in self.volumes or not isinstance(path, str):
            return ""
        for option in self.volumes[volume].options:
            position = option.value.position
            if os.path.normpath(os.path.join(self.folder or "", option.value.text)) == os.path.normpath(path):
                line = f", line {position.line} of {self.filename}" if position is not None else ""
                return f"option {option.key.text} of volume {volume}{line}"
        return ""

    def problem(
        self, message: Text, position: Position | None = None, volume: str | None = None, hint: Text | None = None
    ) -> Problem:
        """Return a `Problem` at a word's position, for checks that need more than the text, such as those of `link`."""
        return attrs.evolve(self.redactor.problem(message, position, volume, hint), file=self.filename)


def _private_file(directory: str, cleanup: ExitStack) -> tuple[int, str]:
    """Create a temporary file that other users cannot read, and return its descriptor and path.

    Windows ignores a file's mode. But a directory with mode 0700 gets a private ACL, which a file inherits and keeps
    when it is renamed.
    """
    if not hasattr(os, "geteuid"):
        directory = os.path.join(directory, f".spec-{os.urandom(6).hex()}")
        os.mkdir(directory, 0o700)
        cleanup.callback(os.rmdir, directory)
    return tempfile.mkstemp(prefix=".spec-", dir=directory)
