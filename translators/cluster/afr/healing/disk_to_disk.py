"""Small files that copies lack, copied from brick to brick where all copies are disks of this process.

1. Read a file, and build its new copies, within one step of the event loop: so it needs no lock against changes. The
   new copies have no name yet, and say that they are not complete. Lock the file against other healers.
2. A brick that keeps marks apart from its files syncs them. Else a loss of power could keep a name and lose the mark.
3. Give the copies their name.
4. Sync them, for a whole batch. Then take back the marks that were read, and that of step 1. Sync that.

From step 1 on a client may change the file. What a copy misses then adds to its blame, and so stays on record.

Only the simplest case is taken: the file is not locked, and its marks blame no other copies than those that lack it.
Any other file, and each that meets an error, is left to `missing_files`.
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
"""Fewer files are not worth the sync of step 2. They are filled later, together with those of other directories."""


@define
class CopiedFile(HealedFile):
    """One file of a batch."""

    place: Loc
    marks: dict[int, Mapping[str, bytes]]
    """By child, those that the heal takes back."""
    nameless: dict[int, os.stat_result]
    """The new copies that have no name yet."""
    is_built: bool = False


@define(eq=False)
class DiskToDisk:
    """The missing files of one directory. Its names must be locked."""

    afr: ReplicaSet
    run: Run
    files: list[CopiedFile] = field(init=False, factory=list)
    """The files that have their names, and are not synced yet."""
    healed: list[HealedFile] = field(init=False, factory=list)
    """The files that are equal on all copies now."""
    begun: set[Gfid] = field(init=False, factory=set)
    """The files that were made on any child, healed or not."""
    _nodes: list[Posix] = field(init=False)
    _locked: list[tuple[Posix, Gfid]] = field(init=False, factory=list)
    _call: Call = field(init=False)
    _lock: Lock = field(init=False)
    """Keeps other healers from a file. All files share it."""
    _began: int = field(init=False)
    """The value of `Copies.generation` at the beginning."""

    def __attrs_post_init__(self) -> None:
        self._nodes = [node for node in self.afr.children if isinstance(node, Posix) and node.gathers_syncs]
        self._call = attrs.evolve(self.afr.copies.own_call(), attributes=False)
        self._lock = Lock(self.afr.healing_domain, self._call.client, self._call.lk_owner, exclusive=True)
        self._began = self.afr.copies.generation

    def _bricks(self) -> list[Brick]:
        """Those of all children, to be used before the next await. None at all if one is of another kind, or a child
        went or came: it may have lost its power, and with it what was written."""
        afr = self.afr
        bricks = [brick for node in self._nodes if (brick := node.plain_brick) is not None]
        is_usual = afr.copies.generation == self._began and not afr.laggards.fenced and not afr.copies.keys.arbiters
        return bricks if is_usual and len(bricks) == len(afr.children) else []

    # --- copying -----------------------------------------------------------------------------------------------------

    async def make(self, files: Iterable[MissingFile]) -> set[tuple[bytes, int]]:
        """Returns the names that were made, with the child."""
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
        """Steps 1 to 3. The children `apart` need step 2."""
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
        """Step 1, if the file is a simple case. It is then added to the `files`."""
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
        """Step 3."""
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
        """The marks by which a copy blames the `sinks`. None: it has other marks, or xattrs that are not a user's."""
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

    # --- absolving ---------------------------------------------------------------------------------------------------

    async def end(self) -> None:
        """Step 4. What is not healed by then stays marked, for the heal of the file itself."""
        healed, sinks = list[CopiedFile](), {child for file in self.files for child in file.sinks}
        if await self._synced(sinks, GATHERED_SYNC_KEY) and (bricks := self._bricks()):
            healed = await self._take_back(bricks)
        blaming = {child for file in healed for child in file.sources if file.marks[child]}
        if await self._synced(blaming, GATHERED_SYNC_KEY):
            self.healed += [HealedFile(file.gfid, file.sinks, file.sources) for file in healed]
        await self.unlock_all()

    async def _take_back(self, bricks: list[Brick]) -> list[CopiedFile]:
        """Returns the files that have no mark left. The blame goes first: a new copy that is blamed must still say that
        a heal has made it, or its bytes would count as a person's."""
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
        """Returns those that have met an error. If a client has changed a file meanwhile, only what was read is
        subtracted. These bricks answer at once."""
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
            answers = Answers[Any]()  # else the next heal would take the bytes of the new copies for a person's
            say_it_is_ours(self.afr, self._call, file.gfid, file.sources, file.sinks, answers)
            await answers.all()

    async def _synced(self, children: Collection[int], key: str) -> bool:
        """With either key, one fsync serves all files of a brick."""
        if not children or not self.afr.ensure_durability:
            return True
        nodes = [self._nodes[child] for child in sorted(children)]
        answers = wind(nodes, Translator.fsync, self._call.with_xdata({key: 1}), Fd(ROOT_GFID), 0)
        return all(each.ok for each in await self.afr.laggards.gather(answers, self.afr.copies.up))

    async def unlock_all(self) -> None:
        """It never waits, so a cancellation leaves no lock."""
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
