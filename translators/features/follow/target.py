"""The interface of a target: a store of whole objects by key."""

import errno
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import ClassVar

type Metadata = Mapping[str, str]
"""A few short ASCII values that are stored with an object."""
type Source = Callable[[], Awaitable[bytes]]
"""Returns the next piece of an object, or nothing at its end. An exception aborts the upload."""
type Sink = Callable[[bytes], Awaitable[object]]

PIECE_BYTES = 1 << 20
TRANSFER_BYTES = 32 << 20
"""The limit on the bytes of all files in flight. It exceeds one file's, since each also waits for other requests."""
RETRY_PAUSES = (1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 30.0, 30.0)
"""The seconds between the attempts of a throttled request, or of a download that has lost its connection."""

RESERVED = ".volgraph"
"""The directory on the target for everything but the files that are stored under their own paths."""
STAGING = f"{RESERVED}/tmp/"
"""The prefix of incomplete objects, for a target that cannot hide them."""

UNKNOWN_ETAG = "?"
"""The etag of an object that may exist, with any contents, as after a write that failed."""

NO_SPACE = (errno.ENOSPC, errno.EDQUOT)


class KeyRefused(OSError):
    """The target works, but cannot store an object under this key."""


class CopyAbandoned(KeyRefused):
    """The target did not complete a copy in time. The destination has been deleted."""


class Archived(OSError):
    """The object exists, but its storage class allows no reading until the operator retrieves it."""


class Unlistable(OSError):
    """A listing has ended at a foreign key that the client library cannot represent, such as one with `//`."""


class Target(ABC):
    """A store of objects. Each change of one object is atomic. Errors are `OSError`.

    ENOTCONN means that the target is unreachable, and ENOSPC or EDQUOT that it is full.
    An *etag* is a text that changes whenever an object is written.
    """

    concurrency: ClassVar[int]
    """The number of small objects to transfer at a time."""

    @abstractmethod
    async def list(self, prefix: str, visit: Callable[[str, str], object]) -> None:
        """Call `visit` with the key and etag of every object, at least once. Errors: `Unlistable`.

        `prefix` is empty, or ends in a slash.
        """

    @abstractmethod
    async def get(self, key: str, sink: Sink | None) -> Metadata:
        """Pass an object to `sink` in pieces, if there is one, and return its metadata.

        An interrupted download continues from its offset. Errors: ENOENT, `Archived`, ESTALE (replaced meanwhile).
        """

    @abstractmethod
    async def put(self, key: str, source: Source, size: int, metadata: Metadata) -> str:
        """Create or replace an object of about `size` bytes, and return its etag. Errors: `KeyRefused`."""

    @abstractmethod
    async def create(self, key: str, data: bytes) -> str:
        """Create an object and return its etag. It is durable then, like all earlier ones. Errors: EEXIST."""

    @abstractmethod
    async def copy(self, old: str, new: str, size: int) -> str:
        """Copy an object within the target, replacing `new`, and return its etag once the copy is complete.

        Errors: ENOENT, `KeyRefused`, `CopyAbandoned`.
        """

    @abstractmethod
    async def delete(self, keys: Sequence[str]) -> None:
        """Delete objects. One that does not exist counts as deleted."""

    async def read_clock(self, key: str) -> int | None:
        """Return the target's time in nanoseconds, or None if it has no clock of its own. This may write `key`."""
        return None

    def close(self) -> None:
        """Release all resources, without waiting for requests in flight."""
        return


def source_of(data: bytes) -> Source:
    pieces = [data]

    async def read() -> bytes:
        return pieces.pop() if pieces else b""

    return read
