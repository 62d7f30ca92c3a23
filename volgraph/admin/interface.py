"""`Admin`: everything that the commands can do to a volume besides using its files."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar

from volgraph.graph.admin import Finding, MigrationProgress, MigrationReport, Remaining
from volgraph.graph.following import RestorePoint, RestoreProgress, RestoreReport
from volgraph.graph.healing import HealReport, Progress
from volgraph.graph.status import Problem
from volgraph.graph.status.tree import NodeStatus

from .heal import OldDiskEntries


class Admin(ABC):
    """The operator's interface to one open volume, which may be down.

    `LocalAdmin` works on the nodes of this process, through the protocols of `volgraph.graph.admin`. If another process
    owns the bricks, `sharing.RemoteAdmin` forwards each call to that owner's `LocalAdmin`. `admin_of` chooses.
    """

    is_remote: ClassVar[bool] = False

    # --- state -------------------------------------------------------------------------------------------------------

    @abstractmethod
    def snapshot(self) -> NodeStatus:
        """Return the status tree without I/O. Numbers are those that earlier calls have found."""

    @abstractmethod
    async def current(self) -> NodeStatus:
        """Return a status tree whose node states are current, with as little I/O as that takes."""

    @abstractmethod
    async def probe(self) -> NodeStatus:
        """Measure the latency and space of every online brick, and return the new `snapshot`."""

    @abstractmethod
    async def status(self) -> NodeStatus:
        """Return the complete status tree: probes, pending heals, and the volumes behind servers."""

    @abstractmethod
    async def needs_decision(self) -> list[Problem]:
        """Return the problems that no heal resolves without the operator, such as an empty replica."""

    # --- healing -----------------------------------------------------------------------------------------------------

    @abstractmethod
    async def pending(self, path: str = "/") -> HealReport:
        """See `Volume.pending`."""

    @abstractmethod
    async def heal(
        self,
        path: str = "/",
        *,
        verify: bool = False,
        resolve: str | None = None,
        accept: str | None = None,
        discard: bool = False,
        join: bool = False,
        rate: float | None = None,
        progress: Progress | None = None,
    ) -> HealReport:
        """See `Volume.heal`."""

    @abstractmethod
    async def check(
        self,
        path: str = "/",
        adopt: bool = False,
        keep: str = "",
        change: bool = True,
        discard: bool = False,
        anyway: bool = False,
    ) -> list[Finding]:
        """Check every pool at or below a path. See `Checkable.check` for the arguments.

        `adopt` and `keep` raise EINVAL if the volume has no pool, and `keep` if no pool has such a child.
        Unless `anyway` is set, `discard` raises EBUSY if a pool with lost files belongs to a mirror outside this graph.
        """

    # --- membership --------------------------------------------------------------------------------------------------

    @abstractmethod
    async def accept(self, name: str, join: bool = False, anyway: bool = True) -> HealReport:
        """Activate a quarantined child. Return what had to be healed on the other replicas first.

        Raise EINVAL if no cluster has a child of this name, and ENOTEMPTY if the disk belongs to another mirror and
        `join` is not set to merge its files. Unless `anyway` is set, raise ENODATA if accepting it may lose data.
        A strict mirror merges nothing. The name of a `features/follow` node accepts its emptied target.
        """

    @abstractmethod
    async def forget(self, name: str, anyway: bool = True) -> Remaining:
        """Permanently remove a mirror's replica or a pool's disk, whether or not the spec still names it.

        Return what the remaining replicas lack. From now on they are used as they are. Unless `anyway` is set, do
        nothing if they lack anything, since this may be the last complete replica.

        Raise EINVAL if the name is unknown, and EBUSY if the member is in use.
        """

    @abstractmethod
    async def latest_change(self) -> int | None:
        """Return the newest mtime on the available replicas in nanoseconds, or None if it is not quickly found."""

    async def entries_only_on(self, name: str) -> Sequence[OldDiskEntries]:
        """Before `accept`: list the entries that only this replica has, if other clients may restore them.

        Only the process that runs a mirror can list its replicas, so the default is none.
        """
        return ()

    async def add_restored_entries(self, old: Sequence[OldDiskEntries], report: HealReport) -> None:
        """After the heal that follows `accept`: add to its report those of `old` that other clients have restored."""
        return

    @abstractmethod
    async def eject(self, name: str, undo: bool = False) -> list[str]:
        """Finish the operations in flight on a child and release its disk. Return the mount points to unmount.

        The child comes back when the disk has been removed and mounted again, or with `undo`.

        Raise EINVAL if no cluster has this child or its disk is behind a server, and EBUSY if no complete replica, or
        too few replicas, would remain.
        """

    # --- off-site copies ---------------------------------------------------------------------------------------------

    @abstractmethod
    async def restore(
        self,
        path: str = "/",
        *,
        source: str = "",
        overwrite: bool = False,
        take_over: bool = True,
        anyway: bool = False,
        as_of: float | None = None,
        to: str | None = None,
        check: bool = False,
        progress: RestoreProgress | None = None,
    ) -> RestoreReport:
        """Copy a file, a directory tree or the whole volume back from an off-site copy. See `RestoreRequest`.

        `source` names the node that keeps the copy, or its target. Raise EINVAL unless that selects exactly one.
        """

    async def restore_points(self, path: str = "/", source: str = "") -> list[RestorePoint]:
        """See `Volume.list_offsite`."""
        return []

    # --- rebalancing -------------------------------------------------------------------------------------------------

    @abstractmethod
    async def drain(self, name: str, progress: MigrationProgress | None = None) -> MigrationReport:
        """Move all files off a child of a pool, and stop placing new files on it.

        Raise EINVAL if no pool has this child, and EBUSY if a migration is already running.
        """

    @abstractmethod
    async def undo_drain(self, name: str) -> None:
        """Resume placing new files on a child."""

    @abstractmethod
    async def balance(self, progress: MigrationProgress | None = None, fewer_copies: bool = False) -> MigrationReport:
        """Move files from fuller to emptier children in every pool. Raise EINVAL if there is no pool.

        With `fewer_copies`, files may also move to children that keep fewer replicas.
        """
