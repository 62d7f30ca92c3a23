"""Move a file that has outgrown its disk to another child, and retry the fop that failed with ENOSPC.

The move is an ordinary `Migration`, so it is as crash-safe as a drain, and other clients follow the file. If the file
cannot move, the caller gets the original error.
"""

import errno
from collections.abc import Awaitable, Callable, Sequence

import anyio
import anyio.lowlevel
from attrs import define, field

from volgraph.graph import ROOT_LOC, Fd, Gfid, Iatt, Loc, Translator, host
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.walk import Directory, TreeWalker

from .attrs import LACKING
from .backlog import is_at
from .locate import at_fd, found_at
from .maintenance.migrate import CannotMigrate, Migration, clear_staging, lock_child, sole_migration
from .members import Members
from .mirrors import domains_above, has_replica_conflict, replica_count
from .scheduler import Scheduler

log = get_logger("unify")

RETRY_SECONDS = 30.0
"""How long a file stays after a failed move. Otherwise every write that fails might copy the whole file again."""


@define(eq=False)
class Overflow:
    """Moves the files of one client off full disks, one at a time."""

    members: Members
    scheduler: Scheduler
    _turn: anyio.Lock | None = field(init=False, default=None)

    async def guard[R](self, attempt: Awaitable[R], fop: Callable[[], Awaitable[R]], fd: Fd, at: int, length: int) -> R:
        """Await `attempt`, a call of `fop` that needs space for `length` bytes at `at`. Retry it on ENOSPC."""
        try:
            return await attempt
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            return await self.retry(error, fop, fd, at, length)

    async def retry[R](self, error: OSError, fop: Callable[[], Awaitable[R]], fd: Fd, at: int, length: int) -> R:
        """Move the file and call `fop` again, which has failed with `error`. Raise that if the file stays."""
        if not await self._make_space(fd, at, length):
            raise error
        return await fop()

    async def before_allocation(self, fd: Fd, length: int) -> None:
        """Move an empty file if its disk lacks `length` bytes. On ext4, a fallocate that fails fills the disk first."""
        call = self.members.own_call()

        async def is_short(place: Translator, _: Loc) -> bool:
            return not (await place.fstat(call, fd)).iatt.size and (await place.statfs(call, ROOT_LOC)).room < length

        with best_effort(log):  # the fallocate reports it
            if await at_fd(self.members, call, fd, is_short):
                await self._make_space(fd, 0, length)

    async def _make_space(self, fd: Fd, at: int, length: int) -> bool:
        """Move a file to a child with space for this range. Return whether it has moved, perhaps for another call.

        No file moves below a mirror: the migration would wait for the lock that the mirror holds for this very fop.
        """
        members = self.members
        if domains_above(members.unify):
            return False
        moves = members.inodes[fd.gfid].overflows
        self._turn = self._turn or anyio.Lock()
        async with self._turn:
            state = members.inodes[fd.gfid]
            if state.overflows == moves and members.clock.monotonic() >= state.stays_until:
                try:
                    state.overflows += await self._move(fd.gfid, at, length)
                except (OSError, CannotMigrate) as error:
                    log.warning("%s: cannot move file %s off its full disk: %s", members.name, fd.gfid.text, error)
                    state.stays_until = members.clock.monotonic() + RETRY_SECONDS
            return state.overflows != moves

    async def _move(self, gfid: Gfid, at: int, length: int) -> bool:
        """Migrate the file to the eligible child with the most free space. Return False if none has enough."""
        members = self.members
        found = await found_at(members, members.own_call(), Loc(gfid))
        source = found.data_child
        if source is None or not members.disk_of(source):
            return False
        targets = await self._with_space(source, found.iatt, at, length)
        if not targets:
            return False
        names = await self._names(gfid, found.entry.iatt.nlink)
        allowed, name = await self.scheduler.order(names[0]), names[0].name
        for target in targets:
            if target in allowed and replica_count(target, name) >= replica_count(source, name):
                await self._migrate(gfid, names, source, target)
                log.info("%s: moved %r from %s to %s", members.name, host.fsdecode(name), source.name, target.name)
                return True
        raise CannotMigrate("the disks with enough space are not eligible for it, or keep fewer replicas")

    async def _with_space(self, source: Translator, file: Iatt, at: int, length: int) -> list[Translator]:
        """Return the children that can hold the grown file, most free space first.

        The file must also have more space left there than on `source`. So it never moves back and forth, or between two
        directories of one file system.
        """
        self.scheduler.invalidate_space()
        up = self.members.children_up
        capacities = await self.scheduler.capacities([*{*up, source}])
        used = min(file.size, file.blocks * 512)
        needed = max(min(used + length, max(file.size, at + length)), used + capacities[source].free + 1)
        fitting = [child for child in up if capacities[child].free >= needed and self.members.disk_of(child)]
        return sorted(fitting, key=lambda child: capacities[child].free, reverse=True)

    async def _names(self, gfid: Gfid, count: int) -> list[Loc]:
        """Return all `count` names of a file. Unless this client created it, that takes a search of the namespace."""
        members = self.members
        created = members.inodes[gfid].created_at
        if count == 1 and created is not None and await is_at(members, members.namespace, gfid, created):
            return [created]

        def skip_removed(directory: Directory, error: OSError) -> None:
            if error.errno not in LACKING:
                raise error
            directory.entries.clear()

        names, walker = list[Loc](), TreeWalker(members.namespace, members.own_call(), on_error=skip_removed)
        while len(names) < count and (directory := await anext(walker, None)):
            names += [directory.loc_of(each.name) for each in directory.entries if each.gfid == gfid]
        if not names:
            raise CannotMigrate("it was renamed or removed meanwhile")
        return names

    async def _migrate(self, gfid: Gfid, names: Sequence[Loc], source: Translator, target: Translator) -> None:
        members = self.members
        members.require_current(members.namespace, source)
        async with sole_migration(members):
            if await has_replica_conflict(source, gfid):
                raise CannotMigrate(f"its replicas in {source.name} conflict")
            try:
                async with lock_child(members, source) as lock:
                    await Migration(lock, gfid, names, target).run()
            finally:
                self.scheduler.invalidate_space()
                await clear_staging(members)
