"""Keys, passphrases and credentials that nodes read from files.

Such a file may be on a stick that has been removed, on a slow network mount, or in a mount of the node's own volume,
which the event loop serves. So it is read on a thread. A reload reads the new spec's secrets before it stops any node,
and keeps those of the running nodes for its rollback. For nodes that keep running, it reads all secrets again, and
replaces either all or none.
"""

import errno
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import closing
from typing import Any

import anyio
from attrs import frozen

from ..errors import fail
from ..graph import children_first
from ..logs import get_logger, warn_lines
from ..options import Option, copy_option, options_of
from ..options import path as path_type
from ..runtime.seams import Blocking
from ..status import Problem, Remedy, refusal
from ..translator import Translator, implementation_of

log = get_logger()

SECRET_SECONDS = 10.0
"""How long a reload waits for the file of a secret. Calls continue in the meantime."""


class SecretFile[T]:
    """A secret that is read once, on a thread.

    `read` returns the secret in the form that the node needs, or raises an OSError that names the file.

    A reload replaces the value of a secret that `rotates`, such as a login, and then awaits each of `on_rotation`. Any
    other secret, such as an encryption key, stays the same for as long as its node runs.
    """

    def __init__(self, path: str, read: Callable[[], T], rotates: bool = False) -> None:
        self.path = path
        self.paths: tuple[str, ...] = (path,)
        self.rotates = rotates
        self.on_rotation: list[Callable[[T], Awaitable[None]]] = []
        self._read = read
        self._value: T | None = None
        self._is_unreadable = False

    async def get(self, threads: Blocking) -> T:
        """Return the secret, and read it unless that has been done. A node passes `self.seams.blocking`."""
        if self._value is None:
            self._value = await threads.run(self._read)
        return self._value

    async def refresh(self, threads: Blocking) -> T:
        """Read a secret that may have been rotated. If the file has become unusable, return the last value."""
        try:
            self._value = await threads.run(self._read)
            self._is_unreadable = False
        except OSError as error:
            if self._value is None:
                raise
            if not self._is_unreadable:
                hint = "hint: if its directory was replaced, reload the spec"
                warn_lines(log, [f"cannot reread {self.path}, so its last value stays in use ({error.strerror})", hint])
            self._is_unreadable = True
        return self._value

    def forget(self) -> None:
        """Drop a secret that was rejected, so that `get` reads the file again."""
        self._value = None

    def inherit(self, other: SecretFile[T]) -> None:
        """Take the value that another node of the same spec has read."""
        self._value = other._value

    def _relocate(self, other: SecretFile[T]) -> None:
        """From now on, read the files of the same secret in a newer spec."""
        self.path, self.paths, self._read = other.path, other.paths, other._read

    def conflicts_with(self, value: T) -> bool:
        """Return whether a value differs from a key that is in use. Objects that define no equality never do."""
        is_comparable = type(value).__eq__ is not object.__eq__
        return not self.rotates and self._value is not None and is_comparable and value != self._value

    async def adopt(self, value: T) -> None:
        """Use a value that a reload has read, unless this is a key that is in use."""
        if self.rotates or self._value is None:
            self._value = value
            for notify in tuple(self.on_rotation):
                await notify(value)

    def expiry(self, now: float) -> Sequence[Problem]:
        """Return a problem for each part of the loaded secret that has expired or soon will, without I/O."""
        return ()

    def expiry_on_disk(self, now: float) -> Sequence[Problem]:
        """Like `expiry`, for the files as they are now. This blocks."""
        return ()

    def mismatches(self) -> Sequence[str]:
        """Return a warning if the secret's files do not belong together. This blocks."""
        return ()


class HoldsSecrets(ABC):
    """A node with secrets in files. A reload reads them in advance, and `check` warns if they are world-readable."""

    @abstractmethod
    def secret_files(self) -> Sequence[SecretFile[Any]]:
        """Return the secrets that the node's options name, as the same objects on each call. This needs no start."""


def secrets_of(top: Translator) -> dict[str, Sequence[SecretFile[Any]]]:
    """Return the secrets of a stack by node name, also of volumes that an option names, such as an off-site target."""
    nodes, found = children_first(top), dict[str, Sequence[SecretFile[Any]]]()
    for node in nodes:
        if (holder := implementation_of(node, HoldsSecrets)) is not None:
            found[node.name] = holder.secret_files()
        for option in options_of(type(node)):
            if isinstance(named := getattr(node, option.field), Translator) and named not in nodes:
                found |= secrets_of(named)
    return found


def all_secrets(top: Translator) -> list[SecretFile[Any]]:
    return [secret for secrets in secrets_of(top).values() for secret in secrets]


def paths_of(secrets: Iterable[SecretFile[Any]]) -> list[str]:
    """Return each file of some secrets once."""
    return list(dict.fromkeys(path for secret in secrets for path in secret.paths))


def expiring_secrets(top: Translator) -> list[Problem]:
    """Return the `SecretFile.expiry` of a running stack, each problem once."""
    now = top.seams.clock.time_ns() / 1e9
    return list(dict.fromkeys(problem for secret in all_secrets(top) for problem in secret.expiry(now)))


async def read_secrets(secrets: Iterable[SecretFile[Any]], threads: Blocking) -> dict[SecretFile[Any], Any]:
    """Return the values for `adopt_secrets`. Raise OSError for an unusable file, and EINVAL for a changed key."""
    values = {}
    with closing(threads.alone(1)) as thread:  # a read that hangs must not occupy a thread of the bricks
        for secret in secrets:
            with anyio.move_on_after(SECRET_SECONDS) as timeout:
                values[secret] = await thread.run(secret._read)
            if timeout.cancelled_caught:
                raise fail(errno.ETIMEDOUT, secret.path)
            if secret.conflicts_with(values[secret]):
                restore = Remedy("restore the file: data that was encrypted with the old key needs it")
                restart = Remedy("only if the old key was never accepted, restart the process")
                raise refusal(errno.EINVAL, f"{secret.path} no longer holds the key that is in use", restore, restart)
    return values


async def adopt_secrets(values: Mapping[SecretFile[Any], Any]) -> None:
    for secret, value in values.items():
        await secret.adopt(value)


async def reread_secrets(top: Translator) -> None:
    """Read all secrets of a running stack again. After an error, all the old ones are still in use."""
    if secrets := all_secrets(top):
        await adopt_secrets(await read_secrets(secrets, top.seams.blocking))
        log.info("%s: reread %s", top.name, ", ".join(paths_of(secrets)))


# --- secrets that move ------------------------------------------------------------------------------------------------
# Relative paths start at the spec's real directory. If that is replaced by switching a symlink, as Kubernetes does,
# the same text names other files.


def _own_secrets(node: Translator) -> Sequence[SecretFile[Any]]:
    holder = implementation_of(node, HoldsSecrets)
    return () if holder is None else holder.secret_files()


def _moved_paths(node: Translator, new: Translator) -> list[Option]:
    paths = (each for each in options_of(type(node)) if each.type is path_type)
    return [each for each in paths if getattr(node, each.field) != getattr(new, each.field)]


def moves_only_secrets(node: Translator, new: Translator) -> bool:
    """Return whether two nodes of the same text name the same files and directories, apart from their secrets."""
    return all(getattr(node, each.field) in paths_of(_own_secrets(node)) for each in _moved_paths(node, new))


@frozen
class Renewal:
    """The secrets of the nodes that keep running through a reload, read from where the new spec has them."""

    nodes: Mapping[Translator, Translator]
    """Each running node, and its counterpart in the new spec, which is never started."""
    secrets: Mapping[SecretFile[Any], SecretFile[Any]]
    values: Mapping[SecretFile[Any], Any]

    @classmethod
    async def read(cls, nodes: Mapping[Translator, Translator], threads: Blocking) -> Renewal:
        """Raise the errors of `read_secrets`. No running node is changed."""
        secrets = dict[SecretFile[Any], SecretFile[Any]]()
        for node, counterpart in nodes.items():
            secrets.update(zip(_own_secrets(node), _own_secrets(counterpart), strict=False))
        for in_use, new in secrets.items():
            new.inherit(in_use)  # so that a changed key is refused
        values = await read_secrets(secrets.values(), threads)
        return cls(nodes, secrets, {in_use: values[new] for in_use, new in secrets.items()})

    def relocate(self) -> None:
        """Point the running nodes at the new files. Then pass `values` to `adopt_secrets`."""
        for node, counterpart in self.nodes.items():
            for option in _moved_paths(node, counterpart):
                copy_option(node, counterpart, option)
        for in_use, new in self.secrets.items():
            in_use._relocate(new)
