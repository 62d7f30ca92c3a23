"""Direct copies: the interface through which a healer moves small files between the bricks of its own process.

The result on disk is the same as with `lookup`, `mknod` and `xattrop`, in less than half the time. A directory is
examined once for many files, and arguments are not validated, because they come from another brick. After any error the
healer falls back to the fops, which report the cause.

The healer asks its children themselves for `DirectCopying`. Any translator in between therefore turns it off, and so
misses no fop.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping

from attrs import define

from volgraph.graph import Call, Gfid, Iatt, Loc


@define
class StoredFile:
    """A regular file with a single name. `xattrs` includes its changelog counters."""

    iatt: Iatt
    xattrs: Mapping[str, bytes]
    contents: bytes


class DirectCopying(ABC):
    """A brick that supports direct copies."""

    @abstractmethod
    def copy_session(self, call: Call, domain: str) -> CopySession | None:
        """Return a session whose locks are held by `call` in `domain`, or None if the brick cannot offer one now."""


class CopySession(ABC):
    """One healer's direct access to one brick.

    No method suspends, so no client can change a file between two calls. Errors are raised as OSError. An fsync of the
    root with `BATCH_FSYNC_KEY` makes all that the session has written durable.
    """

    @property
    @abstractmethod
    def is_valid(self) -> bool:
        """False while the brick is down, and once it has been reopened. Check this after every await."""

    @property
    @abstractmethod
    def needs_barrier(self) -> bool:
        """Whether a power loss may keep a name and lose the xattrs, unless `XATTR_BARRIER_KEY` precedes `publish`."""

    @abstractmethod
    def accepts(self, directory: Gfid) -> bool:
        """Return whether files can be copied into this directory."""

    @abstractmethod
    def is_locked(self, gfid: Gfid) -> bool:
        """Return whether anyone holds an inodelk on the object, in any domain."""

    @abstractmethod
    def read(self, gfid: Gfid, size_max: int) -> StoredFile | None:
        """Read a file. Return None unless it is a regular file with a single name and at most `size_max` bytes."""

    @abstractmethod
    def lock(self, gfid: Gfid) -> None:
        """Lock a file that was just read, until `release`. Raise EAGAIN if it `is_locked`."""

    @abstractmethod
    def stage(self, place: Loc, file: StoredFile) -> None:
        """Create a file that stays invisible until `publish`. It must have a nonzero counter."""

    @abstractmethod
    def publish(self, gfid: Gfid) -> None:
        """Give a staged file its name. Raise EEXIST if the name is taken, and ESTALE if the file has been removed."""

    @abstractmethod
    def discard_staged(self) -> None:
        """Remove the staged files that have not been published. This never fails, even on an invalid session."""

    @abstractmethod
    def can_clear(self, gfid: Gfid) -> bool:
        """Return whether `clear_counters` may be used on a locked or staged file. If not, an xattrop must do that."""

    @abstractmethod
    def clear_counters(self, files: Mapping[Gfid, Iterable[str]]) -> None:
        """Zero the given counters of each file, which must have no others. After an error, any of them may remain."""

    @abstractmethod
    def release(self) -> None:
        """Release all locks. This never fails, even on an invalid session. The session may be used again."""
