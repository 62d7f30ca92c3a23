"""Planted bugs that omit or misorder syncs. The power-loss simulation must detect each one.

    python -m tests.proofs.power_loss.mutants

Each mutant breaks one function of storage/posix, and names the workloads in which a crash must show the fault. The
unbroken brick passes them all.
"""

import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any
from unittest import mock

import attrs

from tests.proofs.power_loss.session import Recorded
from tests.proofs.power_loss.states import Report, explore, scratch_directory
from tests.proofs.power_loss.workloads import recordings, startup_recordings
from volgraph.graph import Acknowledged, Gfid, Iatt
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.posix import Posix
from volgraph.translators.storage.posix.disk import create, open, recovery
from volgraph.translators.storage.posix.disk.brick import Brick
from volgraph.translators.storage.posix.disk.create import Creation
from volgraph.translators.storage.posix.disk.handles import Handles, HandlesToSync, handle_name
from volgraph.translators.storage.posix.disk.index import XattrWriter
from volgraph.translators.storage.posix.disk.lockfile import BrickOwner
from volgraph.translators.storage.posix.disk.paths import Found, Place, Where
from volgraph.translators.storage.posix.disk.sidecar import SidecarMetadata
from volgraph.translators.storage.posix.fops import file_ops


@attrs.frozen
class Mutant:
    """A bug that is active within the context `plant()`.

    Each of `sequences` is a workload, as keys of `OPERATIONS`. Without any, the start-up workloads run.
    """

    id: str
    description: str
    plant: Callable[[], AbstractContextManager[object]]
    sequences: tuple[tuple[str, ...], ...] = ()
    mode: str = "xattr"


@attrs.frozen
class Outcome:
    mutant: Mutant
    report: Report

    @property
    def killed(self) -> bool:
        return bool(self.report.violations)

    def __str__(self) -> str:
        mutant, report = self.mutant, self.report
        if not self.killed:
            return f"{mutant.id}: SURVIVED {report.distinct} states: {mutant.description}"
        found = report.violations[0]
        return (
            f"{mutant.id}: killed in {report.seconds:.2f} s, state {report.distinct}: {mutant.description}\n"
            f"    {found.workload}: {found.fault}"
        )


# --- the mutants -----------------------------------------------------------------------------------------------------


def _fsyncdir_does_nothing() -> AbstractContextManager[object]:
    return mock.patch.object(file_ops, "_sync_names", return_value=Acknowledged())


def _fsyncdir_skips_handles() -> AbstractContextManager[object]:
    return mock.patch.object(HandlesToSync, "sync", lambda self, handles: setattr(self, "synced", True))


def _handle_paths_are_synced_once() -> AbstractContextManager[object]:
    sync = Handles.sync

    def mutated(self: Handles, directories: Collection[bytes]) -> None:
        if self.durable:
            self.durable.update(directories)
        sync(self, directories)

    return mock.patch.object(Handles, "sync", mutated)


def _handle_paths_are_durable_after_a_failure() -> AbstractContextManager[object]:
    sync = Handles.sync

    def mutated(self: Handles, directories: Collection[bytes]) -> None:
        try:
            sync(self, directories)
        finally:
            self.durable.update(directories)

    return mock.patch.object(Handles, "sync", mutated)


def _fsync_skips_metadata() -> AbstractContextManager[object]:
    sync = file_ops._sync

    def data_only(*args: Any) -> Any:
        return sync(*args[:-1], datasync=1)

    return mock.patch.object(file_ops, "_sync", data_only)


def _sidecar_is_not_synced() -> AbstractContextManager[object]:
    return mock.patch.object(SidecarMetadata, "sync", return_value=None)


def _orphan_when_a_link_fails() -> AbstractContextManager[object]:
    return mock.patch.object(Creation, "_undo", return_value=None)


def _rename_removes_the_handle_first() -> AbstractContextManager[object]:
    move = Brick.move

    def mutated(self: Brick, source: Any, *rest: Any) -> None:
        if source.is_dir:
            self.handles.remove(source.gfid)
        move(self, source, *rest)

    return mock.patch.object(Brick, "move", mutated)


def _rename_in_two_steps() -> AbstractContextManager[object]:
    def move(self: Brick, source: Any, *rest: Any) -> None:
        new_fd, (_, old), (_, new) = rest[-3:]
        self.disk.link(old, new, src_dir_fd=source.dir_fd, dst_dir_fd=new_fd, follow_symlinks=False)
        self.disk.unlink(old, dir_fd=source.dir_fd)

    return mock.patch.object(Brick, "move", move)


def _linked_before_metadata() -> AbstractContextManager[object]:
    def mutated(self: Creation) -> Iatt:
        brick, handle = self.brick, handle_name(self.gfid)
        brick.handles.prepare(self.gfid)
        self._create_staged(handle)
        brick.disk.link(handle, self.loc.name, src_dir_fd=brick.fd, dst_dir_fd=self.parent_fd, follow_symlinks=False)
        self.hidden = 1
        return Iatt(self.gfid, self._set_metadata(brick.fd, handle), 1)

    return mock.patch.object(Creation, "_make_by_handle", mutated)


@contextmanager
def _clean_before_the_sync() -> Iterator[None]:
    def release(self: BrickOwner) -> None:
        if self.fd >= 0:
            self._write(clean=True)
            self.disk.syncfs(self.fd)
            self.abandon()

    async def skip_write_back(self: Posix) -> bool:
        return True

    with mock.patch.object(BrickOwner, "release", release), mock.patch.object(Posix, "_write_back", skip_write_back):
        yield


def _owner_is_not_synced() -> AbstractContextManager[object]:
    write = BrickOwner._write

    def unsynced(self: BrickOwner, clean: bool) -> None:
        with mock.patch.object(type(self.disk), "fsync", return_value=None):
            write(self, clean)

    return mock.patch.object(BrickOwner, "_write", unsynced)


def _mode_file_is_not_synced() -> AbstractContextManager[object]:
    record = open._record_mode

    def unsynced(disk: Disk, fd: int, mode: str) -> None:
        with mock.patch.object(type(disk), "fsync", return_value=None):
            record(disk, fd, mode)

    return mock.patch.object(open, "_record_mode", unsynced)


def _new_brick_is_not_synced() -> AbstractContextManager[object]:
    return mock.patch.object(BrickOwner, "begin", lambda self, markers: self._write(clean=False))


def _tree_removal_is_not_synced() -> AbstractContextManager[object]:
    empty_trash = create.empty_trash

    def unsynced(brick: Any) -> None:
        with mock.patch.object(type(brick.disk), "fsync", return_value=None):
            empty_trash(brick)

    return mock.patch.object(create, "empty_trash", unsynced)


def _recovery_is_skipped() -> AbstractContextManager[object]:
    return mock.patch.object(recovery, "_check", return_value=None)


def _heal_index_is_not_updated() -> AbstractContextManager[object]:
    def unlisted(self: XattrWriter, gfid: Gfid, at: Where, change: Any, flags: int = 0) -> None:
        self.metadata.set_all(gfid, at, change.values, flags)

    return mock.patch.object(XattrWriter, "count", unlisted)


def _heal_index_is_not_rebuilt() -> AbstractContextManager[object]:
    return mock.patch.object(XattrWriter, "relist", return_value=None)


def _rename_is_not_journaled() -> AbstractContextManager[object]:
    return mock.patch.object(SidecarMetadata, "before_rename", return_value=None)


def _rename_journal_is_not_synced() -> AbstractContextManager[object]:
    before_rename = SidecarMetadata.before_rename

    def unsynced(self: SidecarMetadata, found: Found, new: Place) -> None:
        with mock.patch.object(SidecarMetadata, "sync", return_value=None):
            before_rename(self, found, new)

    return mock.patch.object(SidecarMetadata, "before_rename", unsynced)


def _earlier_moves_are_not_synced() -> AbstractContextManager[object]:
    return mock.patch.object(SidecarMetadata, "sync_earlier_move", return_value=None)


MUTANTS = (
    Mutant("F60", "fsyncdir does nothing", _fsyncdir_does_nothing, (("mkdir", "fsyncdir"),)),
    Mutant(
        "handles",
        "fsyncdir does not sync the handles of its entries",
        _fsyncdir_skips_handles,
        (("mkdir", "fsyncdir"),),
    ),
    Mutant(
        "new handle directory",
        "only the first fsyncdir syncs the path to a handle directory",
        _handle_paths_are_synced_once,
        (("mkdir", "fsyncdir", "mkdir with a new handle directory", "fsyncdir"),),
    ),
    Mutant(
        "failed handle sync",
        "the path to a handle directory counts as durable although its sync has failed",
        _handle_paths_are_durable_after_a_failure,
        (("mkdir with a new handle directory", "fsyncdir, refused", "fsyncdir"),),
    ),
    Mutant("fsync", "fsync syncs only the data", _fsync_skips_metadata, (("setxattr", "fsync"),)),
    Mutant("sidecar", "fsync does not sync the sidecar", _sidecar_is_not_synced, (("blame", "fsync"),), "sidecar"),
    Mutant(
        "O_SYNC",
        "a synchronous write does not sync the sidecar",
        _sidecar_is_not_synced,
        (("synchronous write, blamed",),),
        "sidecar",
    ),
    Mutant(
        "F62",
        "a create whose link fails leaves its handle",
        _orphan_when_a_link_fails,
        (("create, link refused", "stop"),),
    ),
    Mutant(
        "F63",
        "a rename removes the handle of the directory first",
        _rename_removes_the_handle_first,
        (("rename directory over a full one",),),
    ),
    Mutant("I14", "a rename is a link and an unlink", _rename_in_two_steps, (("rename",),)),
    Mutant("half", "a file is linked before it has a gfid and owner", _linked_before_metadata, (("create",),)),
    Mutant(
        "clean", "the brick is recorded as clean before it is synced", _clean_before_the_sync, (("rename", "stop"),)
    ),
    Mutant("owner", "the owner's record is not synced", _owner_is_not_synced),
    Mutant("mode", "the metadata mode file is renamed before it is synced", _mode_file_is_not_synced),
    Mutant("begin", "the directories of a new brick are not synced before it is used", _new_brick_is_not_synced),
    Mutant(
        "tree",
        "a tree's contents are removed before its own removal is synced",
        _tree_removal_is_not_synced,
        (("remove tree",),),
    ),
    Mutant("orphans", "crash recovery checks nothing", _recovery_is_skipped, (("create",), ("unlink",))),
    Mutant(
        "listed", "the heal index omits objects with pending counters", _heal_index_is_not_updated, (("blame", "stop"),)
    ),
    Mutant("listed again", "lost heal index entries are not restored", _heal_index_is_not_rebuilt, (("blame",),)),
    Mutant(
        "noted",
        "the sidecar records a rename only afterwards",
        _rename_is_not_journaled,
        (("rename directory",),),
        "sidecar",
    ),
    Mutant(
        "noted durably",
        "the sidecar journals a rename but does not sync the record",
        _rename_journal_is_not_synced,
        (("rename directory",),),
        "sidecar",
    ),
    Mutant(
        "earlier move",
        "a directory is moved again before its previous move is durable",
        _earlier_moves_are_not_synced,
        (("rename directory", "rename moved directory"),),
        "sidecar",
    ),
)


def run_mutant(mutant: Mutant, planted: bool = True) -> Outcome:
    """Run the mutant's workloads. With `planted=False`, run them on the correct code as a control."""
    with ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory(dir=scratch_directory()))
        if planted:
            stack.enter_context(mutant.plant())
        return Outcome(mutant, explore(_workloads(mutant, scratch), scratch, 1, 200, stop_at_first=True))


def _workloads(mutant: Mutant, scratch: str) -> Iterable[Recorded]:
    if mutant.sequences:
        return recordings(mutant.mode, scratch, mutant.sequences)
    return startup_recordings(mutant.mode, scratch)


def main() -> None:
    started = time.perf_counter()
    outcomes = []
    for mutant in MUTANTS:
        outcomes.append(run_mutant(mutant))
        print(outcomes[-1], flush=True)
    killed = sum(each.killed for each in outcomes)
    print(f"{killed} of {len(outcomes)} killed in {time.perf_counter() - started:.1f} s")
    raise SystemExit(killed != len(outcomes))


if __name__ == "__main__":
    main()
