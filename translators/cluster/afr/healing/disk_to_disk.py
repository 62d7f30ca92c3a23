"""Direct brick-to-brick copy of missing small files, used when all replicas are local disks of this process.

1. Read a file and build its new copies within one step of the event loop, so that no lock against clients is needed.
   The new copies have no name yet and are flagged as partial. Lock the file against other healers.
2. A brick that stores counters separately from its files syncs them. Otherwise a power loss could keep a name and lose
   the flag.
3. Give the copies their names.
4. Sync them, once per batch. Then clear the counters that were read and the flag of step 1, and sync again.

Clients may change the file at any time after step 1. A change that a copy misses then adds to its blame, and so stays
pending.

Only the simplest case is handled: the file is not locked, and its counters blame only replicas that lack it. Any other
file, and any that hits an error, is left to `MissingFiles`.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

import attrs

from volgraph.graph import ROOT_GFID, Answers, Call, Fd, Gfid, Iatt, Loc, Translator, wind
from volgraph.graph.keys import GATHERED_SYNC_KEY, MARKS_FIRST_KEY
from volgraph.graph.lazy_attrs import define, field
from volgraph.translators.storage.lock_queue import Lock
from volgraph.translators.storage.posix import Posix, stored_files
from volgraph.translators.storage.posix.brick import Brick
from volgraph.translators.storage.posix.stored_files import StoredFile

from ..changelog import COUNTERS, STANDS_IN_COUNT, ZEROS, Kind, made_whole, taken_back, unpacked
from ..replica_set import ReplicaSet
from .contents import PROGRAM_BITS
from .healing import HealedFile, Run
from .missing_files import MissingFile
from .simple_files import BYTES_MAX, may_have_holes
from .small_files import ADD, AT_ONCE, BATCH_MAX, say_it_is_ours

SYNCED_MIN = 8
"""Fewer files are not worth the sync of step 2. They are filled later, along with those of other directories."""


@define
class CopiedFile(HealedFile):
    """One file of a batch."""

    place: Loc
    marks: dict[int, Mapping[str, bytes]]
    """By child, the counters that the heal will clear."""
    nameless: dict[int, os.stat_result]
    """The new copies that have no name yet."""
    is_built: bool = False


@define(eq=False)
class DiskToDisk:
    """Copies the missing files of one directory, whose entries must be locked."""

    afr: ReplicaSet
    run: Run
    files: list[CopiedFile] = field(init=False, factory=list)
    """The files that have their names but are not synced yet."""
    healed: list[HealedFile] = field(init=False, factory=list)
    """The files that are now in sync on all replicas."""
    begun: set[Gfid] = field(init=False, factory=set)
    """The files that were created on any child, whether healed or not."""
    _nodes: list[Posix] = field(init=False)
    _locked: list[tuple[Posix, Gfid]] = field(init=False, factory=list)
    _call: Call = field(init=False)
    _lock: Lock = field(init=False)
    """The lock against other healers, shared by all files."""
    _began: int = field(init=False)
    """The membership epoch (`Copies.generation`) at the start."""

    def __attrs_post_init__(self) -> None:
        self._nodes = [node for node in self.afr.children if isinstance(node, Posix) and node.gathers_syncs]
        self._call = attrs.evolve(self.afr.copies.own_call(), attributes=False)
        self._lock = Lock(self.afr.healing_domain, self._call.client, self._call.lk_owner, exclusive=True)
        self._began = self.afr.copies.generation

    def _bricks(self) -> list[Brick]:
        """Return the bricks of all children, valid until the next await.

        The list is empty if a child is of another kind, or if membership has changed: a child may have lost power, and
        with it what was written.
        """
        afr = self.afr
        bricks = [brick for node in self._nodes if (brick := node.plain_brick) is not None]
        is_usual = afr.copies.generation == self._began and not afr.laggards.fenced and not afr.copies.keys.arbiters
        return bricks if is_usual and len(bricks) == len(afr.children) else []

    # --- copying -----------------------------------------------------------------------------------------------------

    async def make(self, files: Iterable[MissingFile]) -> set[tuple[bytes, int]]:
        """Create the missing files. Return the (name, child) pairs that were created."""
        made, left = set[tuple[bytes, int]](), iter(files)
        while (bricks := self._bricks()) and (some := list(islice(left, AT_ONCE))):
            lacking = {child for each in some for child in each.lacked_by}
            apart = {child for child in lacking if bricks[child].metadata.apart}
            if not _take_copies(bricks, some[0].place.parent) or (apart and len(some) < SYNCED_MIN):
                break
            made |= await self._make(bricks, some, apart)
            if len(self.files) >= BATCH_MAX:
                await self.end()
            await self.run.pace.give_way(self.afr)
        return made

    async def _make(self, bricks: list[Brick], some: list[MissingFile], apart: set[int]) -> set[tuple[bytes, int]]:
        """Run steps 1 to 3. The children in `apart` need step 2."""
        files, made = list[CopiedFile](), set[tuple[bytes, int]]()
        try:
            for missing in some:
                try:
                    self._build(bricks, missing, files)
                except OSError:
                    continue
            if files and await self._synced(apart, MARKS_FIRST_KEY) and bricks == self._bricks():
                for file in files:
                    try:
                        self._name(bricks, file, made, has_waited=bool(apart))
                    except OSError:
                        continue
        finally:
            for file in files:
                for child in file.nameless:
                    if self._nodes[child].plain_brick is bricks[child]:
                        stored_files.discard(bricks[child], file.gfid)
        return made

    def _build(self, bricks: list[Brick], missing: MissingFile, files: list[CopiedFile]) -> None:
        """Run step 1 and append the file to `files`, if it is a simple case."""
        gfid, sinks, keys = missing.gfid, missing.lacked_by, self.afr.copies.keys
        marks: dict[int, Mapping[str, bytes]] = {}
        first = None
        for child, brick in enumerate(bricks):
            if self._nodes[child].locks.has_inodelk(gfid) or gfid in self.run.suspicious:
                return
            if child not in sinks:
                stored = stored_files.read(brick, gfid, BYTES_MAX)
                if stored is None or (blame := self._blame_of(stored, sinks)) is None:
                    return
                marks[child], first = blame, first or stored
        assert first is not None
        iatt = Iatt(gfid, first.st)
        if iatt.mode & PROGRAM_BITS or may_have_holes(iatt, first.contents):
            return
        mark = {keys.incomplete: COUNTERS.pack(*made_whole(iatt))}
        xattrs = {key: value for key, value in first.xattrs.items() if key not in keys.asked} | mark
        files.append(file := CopiedFile(gfid, sinks, frozenset(marks), missing.place, marks, {}))
        for child in sinks:
            file.nameless[child] = stored_files.build(bricks[child], missing.place, first, xattrs)
            marks[child] = mark
        for child in file.sources:
            self._nodes[child].locks.hold_free(gfid, self._lock)
            self._locked.append((self._nodes[child], gfid))
        for brick in bricks:
            brick.marks.unchanged[gfid] = None
        file.is_built = True
        self.run.pace.went_through(len(first.contents))

    def _name(self, bricks: list[Brick], file: CopiedFile, made: set[tuple[bytes, int]], has_waited: bool) -> None:
        """Run step 3."""
        if not file.is_built:
            return
        for child, st in list(file.nameless.items()):
            if has_waited and not stored_files.is_as_built(bricks[child], file.gfid, st):
                return
            stored_files.give_name(bricks[child], file.place, file.gfid, st)
            del file.nameless[child]
            made.add((file.place.name, child))
            self.begun.add(file.gfid)
        self.files.append(file)

    def _blame_of(self, file: StoredFile, sinks: Collection[int]) -> Mapping[str, bytes] | None:
        """Return the counters with which a copy blames the `sinks`.

        Return None if it has any other counters, or xattrs outside the `user.` namespace.
        """
        keys, marks = self.afr.copies.keys, {}
        for key, value in file.xattrs.items():
            if key not in keys.asked:
                if not key.startswith("user."):
                    return None
            elif value != ZEROS:
                is_blame = key in keys.pending and unpacked(value)[Kind.DATA] < STANDS_IN_COUNT
                if not is_blame or keys.pending.index(key) not in sinks:
                    return None
                marks[key] = value
        return marks

    # --- clearing counters -------------------------------------------------------------------------------------------

    async def end(self) -> None:
        """Run step 4. A file that is not healed by then keeps its counters and is healed individually."""
        healed, sinks = list[CopiedFile](), {child for file in self.files for child in file.sinks}
        if await self._synced(sinks, GATHERED_SYNC_KEY) and (bricks := self._bricks()):
            healed = await self._take_back(bricks)
        blaming = {child for file in healed for child in file.sources if file.marks[child]}
        if await self._synced(blaming, GATHERED_SYNC_KEY):
            self.healed += [HealedFile(file.gfid, file.sinks, file.sources) for file in healed]
        await self.unlock_all()

    async def _take_back(self, bricks: list[Brick]) -> list[CopiedFile]:
        """Clear the counters, and return the files for which that succeeded everywhere.

        Blame is cleared first. A new copy that is still blamed must keep its created-by-heal flag, or its data would
        count as an out-of-band edit.
        """
        failed = set[Gfid]()
        for file in self.files:
            self.afr.copies.ask_again(file.gfid)
        for child, brick in enumerate(bricks):
            blaming = [file for file in self.files if child in file.sources and file.marks[child]]
            failed |= await self._take_back_on(child, brick, blaming)
        for child, brick in enumerate(bricks):
            new = [file for file in self.files if child in file.sinks and file.gfid not in failed]
            failed |= await self._take_back_on(child, brick, new)
        return [file for file in self.files if file.gfid not in failed]

    async def _take_back_on(self, child: int, brick: Brick, files: list[CopiedFile]) -> set[Gfid]:
        """Clear the counters on one child, and return the files that hit an error.

        If a client has changed a file meanwhile, only the values that were read are subtracted. These bricks reply
        without suspending.
        """
        as_read = {file.gfid: file.marks[child] for file in files if stored_files.is_as_read(brick, file.gfid)}
        failed = set[Gfid]()
        try:
            if as_read:
                stored_files.clear_marks(brick, as_read)
        except OSError:
            failed.update(as_read)
        for file in [file for file in files if file.gfid not in as_read]:
            try:
                await self._subtract(child, file)
            except OSError:
                failed.add(file.gfid)
        return failed

    async def _subtract(self, child: int, file: CopiedFile) -> None:
        values = {key: taken_back(unpacked(value)) for key, value in file.marks[child].items()}
        left = (await self._nodes[child].xattrop(self._call, Loc(file.gfid), ADD, values)).values
        if child in file.sources and any(unpacked(value)[Kind.DATA] for value in left.values()):
            answers = Answers[Any]()  # or the next heal would take the new copies for out-of-band edits
            say_it_is_ours(self.afr, self._call, file.gfid, file.sources, file.sinks, answers)
            await answers.all()

    async def _synced(self, children: Collection[int], key: str) -> bool:
        """Sync these children and return whether all succeeded. With either `key`, one fsync covers a whole brick."""
        if not children or not self.afr.ensure_durability:
            return True
        nodes = [self._nodes[child] for child in sorted(children)]
        answers = wind(nodes, Translator.fsync, self._call.with_xdata({key: 1}), Fd(ROOT_GFID), 0)
        return all(each.ok for each in await self.afr.laggards.gather(answers, self.afr.copies.up))

    async def unlock_all(self) -> None:
        """Release all locks. This never suspends, so cancellation cannot leak one."""
        bricks = [brick for node in self._nodes if (brick := node.plain_brick) is not None]
        for node, gfid in self._locked:
            for brick in bricks:
                brick.marks.unchanged.pop(gfid, None)
            node.locks.let_go(gfid, self._lock)
        self._locked, self.files = [], []


def _take_copies(bricks: Iterable[Brick], directory: Gfid) -> bool:
    with suppress(OSError):
        return all(stored_files.takes_copies(brick, directory) for brick in bricks)
    return False
