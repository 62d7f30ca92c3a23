"""The client specs that a server publishes. Clients fetch them without a login, so none may contain a secret.

A file is read at each fetch, so that an edit needs no reload. Only a version that has passed the check is ever sent.
"""

import errno
import os
import re
import stat
from typing import NamedTuple

from volgraph.graph import Types, fail
from volgraph.graph.linking.redaction import secret_options
from volgraph.graph.logs import get_logger
from volgraph.volspec import EncodingError, Problem, SpecError, decode_text, parse
from volgraph.volspec.source import Position, Source

from ..wire.handshake import SPEC_BYTES_MAX

log = get_logger("server")

HAS_SECRET = "a published spec contains a secret, and clients fetch it without a login"
USE_PARAMETER = "write ${password} there, also in a comment, and give clients --set password=VALUE"
_PARAMETER = r"\$\{([^}\s]+)\}"
_OPTION = r"(?i)\boption\s+(?=(\S+)\s+(\S+))"


class Version(NamedTuple):
    """The text of a spec that has no secret, and the remote volumes that it names."""

    text: str
    volumes: frozenset[str]


class PublishedSpec:
    """The file of one `volume-filename` option."""

    def __init__(self, filename: str) -> None:
        self._filename = filename
        self._seen: str | None = None
        """The text at the last fetch. Each text is parsed and logged once, however often peers ask for it."""
        self._approved: Version | None = None

    def check(self) -> list[str]:
        """Raise `SpecError` if the file contains a secret. Return a warning if it cannot be published. This blocks."""
        self._seen = None
        try:
            self._approved = _approve(_read(self._filename), self._filename)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EACCES):  # it may be meant for another machine or user
                return [f"{self._filename} cannot be published ({error.strerror})"]
        return []

    def fetch(self) -> Version:
        """Return the last version that has passed the check. Raise EPERM if none has, or the error of the read."""
        text = _read(self._filename)
        if text != self._seen:
            self._seen = text
            try:
                self._approved = _approve(text, self._filename)
            except SpecError as error:
                log.warning("%s; this version is not published; hint: %s", error.problems[0], USE_PARAMETER)
            except OSError as error:
                log.warning("%s: %s; this version is not published", self._filename, error.strerror)
        if self._approved is None:
            raise fail(errno.EPERM, self._filename)
        return self._approved


def _read(filename: str) -> str:
    if not stat.S_ISREG(os.stat(filename).st_mode):  # opening a FIFO would block the server
        raise OSError(errno.EINVAL, "not a regular file", filename)
    with open(filename, "rb") as file:
        spec = file.read(SPEC_BYTES_MAX + 1)
    if len(spec) > SPEC_BYTES_MAX:
        raise fail(errno.EFBIG, filename)
    try:
        return decode_text(spec, "surrogateescape")
    except EncodingError as error:
        raise OSError(errno.EINVAL, str(error), filename) from None


def _approve(text: str, filename: str) -> Version:
    """Raise `SpecError` for a secret, and EINVAL for a text that does not parse, which may hide one anywhere."""
    params = {name: f"${{{name}}}" for name in re.findall(_PARAMETER, text)}
    try:
        spec = parse(text, dialect="1.3", params=params, command_runner=str)  # a command stands for its own text
    except SpecError as error:
        _refuse_secrets(filename, _written_secrets(text, set()))
        position = error.problems[0].position
        raise OSError(errno.EINVAL, f"syntax error in line {position.line if position else 1}", filename) from None
    secrets = list(secret_options(spec, Types(None)))
    positions = [each.key.position for each in secrets if _is_literal(each.value.text)]
    _refuse_secrets(filename, positions or _written_secrets(text, {each.key.text for each in secrets}))
    return Version(text, frozenset(each.option_map.get("remote-subvolume", "") for each in spec.volumes.values()))


def _written_secrets(text: str, secret_keys: set[str]) -> list[Position | None]:
    """Find the secrets that a parser drops: in a comment, a malformed line, or an option that a later one overrides."""
    found = list[Position | None]()
    for number, line in enumerate(Source("", text).split(text), 1):
        for option in re.finditer(_OPTION, line):
            key, value = option.groups()
            if (key in secret_keys or "password" in key) and _is_literal(value.strip('"`.,')):
                found.append(Position(number, option.start(1) + 1))
    return found


def _is_literal(value: str) -> bool:
    """A value that consists of parameters is no secret, because the client supplies it."""
    return bool(re.sub(_PARAMETER, "", value))


def _refuse_secrets(filename: str, positions: list[Position | None]) -> None:
    if positions:
        raise SpecError([Problem(HAS_SECRET, filename, positions[0], hint=USE_PARAMETER)])
