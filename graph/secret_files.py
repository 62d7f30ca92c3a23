"""Keys, passphrases and credentials that nodes read from files.

Such a file may be on a stick that has been removed, on a slow network mount, or in a mount of the node's own volume,
which the event loop serves. So it is read on a thread. A reload reads the new spec's secrets before it stops any node,
and keeps those of the running nodes for its rollback.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar

from .runtime.seams import Blocking

T = TypeVar("T")


class SecretFile(Generic[T]):
    """A secret that is read once, on a thread.

    `read` returns the secret in the form that the node needs, or raises an OSError that names the file.
    """

    def __init__(self, path: str, read: Callable[[], T]) -> None:
        self.path = path
        self._read = read
        self._value: T | None = None

    async def get(self, threads: Blocking) -> T:
        """Return the secret, and read it unless that has been done. A node passes `self.seams.blocking`."""
        if self._value is None:
            self._value = await threads.run(self._read)
        return self._value

    async def refresh(self, threads: Blocking) -> T:
        """Read a secret that may have been rotated. If the file has become unusable, return the last value."""
        try:
            self._value = await threads.run(self._read)
        except OSError:
            if self._value is None:
                raise
        return self._value

    def forget(self) -> None:
        """Drop a secret that was rejected, so that `get` reads the file again."""
        self._value = None

    def inherit(self, other: SecretFile[T]) -> None:
        """Take the value that another node of the same spec has read."""
        self._value = other._value


class HoldsSecrets(ABC):
    """A node with secrets in files. A reload reads them in advance, and `check` warns if they are world-readable."""

    @abstractmethod
    def secret_files(self) -> Sequence[SecretFile[Any]]:
        """Return the secrets that the node's options name, as the same objects on each call. This needs no start."""
