"""The interface between the mirror and its replication protocol. `blame` and `strict` each implement it.

The mirror decides which replicas serve, and keeps locks and open fds. The protocol decides which copy of an object is
current, and how a change reaches the replicas.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, ClassVar, Concatenate, Protocol

from volgraph.graph import (
    Acknowledged,
    Attributes,
    Buffer,
    Call,
    Changed,
    Data,
    Entries,
    Fd,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    Made,
    NewAttributes,
    Removed,
    Renamed,
    ReplyFuture,
    Space,
    Translator,
    Written,
    XattropKind,
    Xattrs,
)
from volgraph.graph.admin import Finding, Remaining
from volgraph.graph.features import Features
from volgraph.graph.healing import Backlog, HealReport, HealRequest
from volgraph.graph.status import Problem

from .fencing import Fencing
from .heal.service import HealService
from .replica_set import EagerLocks
from .tiebreaker import Tiebreaker

type TargetFop[T: (Loc, Fd), **P, R] = Callable[Concatenate[Any, Call, T, P], Awaitable[R]]
"""A method of `Translator` whose first argument after the call is the object that it applies to."""


class ProtocolFops(Protocol):
    """The fops of a protocol. `Afr` has already dealt with its heal indices and its own xattrs."""

    # --- directory entries -------------------------------------------------------------------------------------------

    def lookup(self, call: Call, loc: Loc) -> Awaitable[LookedUp]: ...
    def create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Awaitable[Made]: ...
    def mknod(self, call: Call, loc: Loc, mode: int, rdev: int, umask: int) -> Awaitable[Made]: ...
    def mkdir(self, call: Call, loc: Loc, mode: int, umask: int) -> Awaitable[Made]: ...
    def symlink(self, call: Call, target: bytes, loc: Loc, umask: int) -> Awaitable[Made]: ...
    def link(self, call: Call, old: Loc, new: Loc) -> Awaitable[Made]: ...
    def unlink(self, call: Call, loc: Loc, xflags: int) -> Awaitable[Removed]: ...
    def rmdir(self, call: Call, loc: Loc, xflags: int) -> Awaitable[Removed]: ...
    def rename(self, call: Call, old: Loc, new: Loc) -> Awaitable[Renamed]: ...
    def readdir(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]: ...
    def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]: ...

    # --- open files and directories ----------------------------------------------------------------------------------

    def open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> Awaitable[Acknowledged]: ...
    def opendir(self, call: Call, loc: Loc, fd: Fd) -> Awaitable[Acknowledged]: ...
    def readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int) -> Awaitable[Data]: ...
    def writev(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int) -> Awaitable[Written]: ...
    def fsync(self, call: Call, fd: Fd, datasync: int) -> Awaitable[Changed]: ...
    def fsyncdir(self, call: Call, fd: Fd, datasync: int) -> Awaitable[Acknowledged]: ...
    def flush(self, call: Call, fd: Fd, is_lazy: bool = False) -> Awaitable[Acknowledged]: ...

    # --- one object, by location or by fd ----------------------------------------------------------------------------

    def stat[T: (Loc, Fd)](self, call: Call, target: T) -> Awaitable[Attributes]: ...
    def setattr[T: (Loc, Fd)](self, call: Call, target: T, new: NewAttributes) -> Awaitable[Changed]: ...
    def xattrop[T: (Loc, Fd)](
        self, call: Call, target: T, kind: XattropKind, values: Mapping[str, bytes]
    ) -> Awaitable[Xattrs]: ...
    def statfs(self, call: Call, loc: Loc) -> Awaitable[Space]: ...

    def read[T: (Loc, Fd), **P, R](
        self, fop: TargetFop[T, P, R], call: Call, target: T, *args: P.args, **_: P.kwargs
    ) -> Awaitable[R]:
        """Call a fop that changes nothing on one current copy."""

    def change_data[T: (Loc, Fd), **P, R](
        self, fop: TargetFop[T, P, R], call: Call, target: T, *args: P.args, **_: P.kwargs
    ) -> Awaitable[R]:
        """Apply a fop that may touch any byte of a file."""

    def change_xattrs[T: (Loc, Fd), **P, R](
        self, fop: TargetFop[T, P, R], call: Call, target: T, *args: P.args, **_: P.kwargs
    ) -> Awaitable[R]:
        """Apply a fop that sets or removes extended attributes."""

    def lock[T: (Loc, Fd), R](
        self, call: Call, target: T, request: Callable[..., Awaitable[R]], *args: Any
    ) -> Awaitable[R]:
        """Carry out a caller's lock request on `target`. The mirror does that in `request(call, *args)`."""


class ReplicationProtocol(ABC):
    """One mirror's protocol. It is created with the mirror, and its components when that starts."""

    fops: ProtocolFops
    healer: HealService
    eager_locks: EagerLocks
    tiebreaker = Tiebreaker()

    merges_disks: ClassVar[bool]
    """Whether an accepted disk keeps the files that only it has."""
    fencing_type: ClassVar[type[Fencing]] = Fencing
    """The implementation of `laggard-timeout`."""

    # --- stored format: these need no start --------------------------------------------------------------------------

    @property
    @abstractmethod
    def dirty_key(self) -> str:
        """The xattr of the dirty flag."""

    @property
    @abstractmethod
    def partial_file_key(self) -> str:
        """The xattr that flags a partial copy of a file."""

    @abstractmethod
    def is_partial_file(self, value: bytes) -> bool:
        """Return whether this value of `partial_file_key` flags a partial copy."""

    # --- life cycle and events ---------------------------------------------------------------------------------------

    @abstractmethod
    def start(self) -> None:
        """Create `fops`, `healer` and `eager_locks`. The mirror's own components exist by then."""

    def stop(self) -> None:
        """Fail the callers that still wait, because the graph has closed."""
        return

    def features(self, common: Features) -> Features:
        """Return the mirror's fast paths, given those that need nothing from its protocol."""
        return common

    def members_changed(self, any_arrived: bool) -> None:
        """Handle a change of the replicas' states."""
        return

    async def require_existing(self, gfid: Gfid, holders: Collection[int]) -> None:
        """Raise ESTALE if a quorum of `holders` has an object only because it missed the removal. No majority can."""
        return

    async def lock_granted(self, gfid: Gfid) -> None:
        """Settle changes of unknown outcome to an object that a caller has just locked, unless every read does that."""
        return

    def release(self, fd: Fd) -> Sequence[ReplyFuture[None]]:
        """Stop using an fd that its caller has closed. Return the work that must end before the replicas release it."""
        return ()

    # --- heals and reports -------------------------------------------------------------------------------------------

    @abstractmethod
    async def heal(self, request: HealRequest) -> HealReport:
        """Carry out the operator's request."""

    @abstractmethod
    async def backlog(self) -> Backlog:
        """Count the pending heals and conflicts."""

    @abstractmethod
    async def explain(self, report: HealReport, compare: Collection[Gfid]) -> HealReport:
        """See `Healable.explain`."""

    def diagnose(self) -> Sequence[Problem]:
        """Return the problems that only this protocol has, without I/O."""
        return ()

    async def investigate(self) -> Sequence[Problem]:
        """Return those that it has to read from the replicas."""
        return ()

    # --- accepting and removing replicas -----------------------------------------------------------------------------

    @abstractmethod
    async def prepare_eject(self, replica: int) -> None:
        """Raise EBUSY unless the other replicas can serve every object. Release all eager locks."""

    @abstractmethod
    async def check_blank(self, replica: int, sources: frozenset[int]) -> None:
        """Make the checks of `accept` for a replica that is not formatted yet. This writes nothing."""

    def check_accept(self, name: str) -> None:
        """Raise ENODATA if replacing this replica's disk may lose changes, in a way that the mirror cannot see."""
        return

    @abstractmethod
    async def accept(self, replica: int, sources: frozenset[int], join: bool) -> None:
        """Add a replica's disk to the members, and schedule its resync from `sources`. `join` allows a foreign disk."""

    @property
    def can_forget(self) -> bool:
        """Whether `forget` can remove a replica now."""
        return True

    async def check_reload(self, replicas: Sequence[str]) -> None:
        """Raise an error if a spec with replicas of these names is known not to serve."""
        return

    @abstractmethod
    async def remaining_without(self, name: str) -> Remaining:
        """Return what the mirror would lack after `forget`."""

    @abstractmethod
    async def forget(self, name: str) -> None:
        """Permanently remove a replica that is offline or not in the spec."""

    # --- replicas that are pools: see `Replicating`. A protocol whose replicas are bricks needs none of these ---------

    async def recover_lost_files(self) -> bool:
        return False

    async def other_replicas(self, child: Translator, gfid: Gfid, entry: Loc) -> Mapping[str, Iatt]:
        return {}

    async def prepare_discard(self, child: Translator, gfid: Gfid, entry: Loc, path: bytes) -> None:
        return

    async def lost_behind_servers(self, below: bytes, discard: bool) -> list[Finding]:
        return []

    async def clear_blame(self, disk: Translator) -> None:
        return
