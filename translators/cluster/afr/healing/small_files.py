"""Batch heal of small files.

Healing one file takes dozens of fops, most of which wait for the disk or the network. In a batch, each step is sent for
many files before any reply is awaited, and one sync covers them all:

1. Lock the files against other healers. Skip any that is busy.
2. Flag each copy that will be overwritten as partial, and sync the flag. A new file has had the flag since its
   creation, and only a brick that stores counters separately from its files syncs it. Skip any file that was edited out
   of band.
3. Lock the files against clients too.
4. Inspect all copies. Skip any file that is not a simple case (see `need_of`).
5. Journal the sinks as heal targets, so that a killed heal leaves nothing that looks like an out-of-band edit. The
   sinks are already blamed.
6. Write the data and the attributes.
7. Let clients change the files again. Other healers stay locked out.
8. When the batch is full or has taken `BATCH_SECONDS`, sync what was written.
9. Clear the counters read in step 4, and sync again.

A client may change a file between steps 7 and 9. A change that a copy misses then adds to its blame, and so stays
pending.

A file that is skipped or hits an error is healed individually afterwards.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Any

import anyio.lowlevel
import attrs

from volgraph.graph import ROOT_LOC, Answers, Call, Fd, Flock, Gfid, Loc, Outcome, Translator, XattropKind
from volgraph.graph.keys import CONTENT_KEY, GATHERED_SYNC_KEY, MARKS_FIRST_KEY
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.missed import EVERY_COPY, MISSED_KEY, Missed, copy_tag, ours, pack, page_of, unpack
from volgraph.graph.stamps import stamped
from volgraph.translators.cluster.synced_root import NEVER_SYNCED

from ..changelog import ZEROS, Kind, packed, settling, taken_back, unpacked
from ..locks.child_locks import InodeLock
from ..locks.held import given
from ..on_record import NO_RECORD, is_as_left
from ..replica_set import ReplicaSet
from .contents import wrote_all
from .healing import HealedFile, Healing, Run
from .renamed_files import name_it_lacks
from .simple_files import BYTES_MAX, Need, need_of

ADD = XattropKind.ADD_ARRAY
AT_ONCE = 32
"""The number of files locked against clients at a time. They stay locked for about 20 ms on a local disk."""
BATCH_SECONDS = 0.1
"""A batch accepts no more files after this time. A client that removes one of them waits for the batch to end."""
BATCH_MAX = 512


@define(eq=False)
class SmallFile:
    """One file of a batch."""

    healing: Healing
    lock: InodeLock
    """Covers all data and the attributes."""
    locked_on: Collection[int]
    """The children on which the file is locked."""
    locked: set[str] = field(factory=set)
    """The domains in which the lock may be held."""
    answers: list[Outcome[Any]] = field(factory=list)
    """The outcomes of the last step, in the order in which the children were called."""
    need: Need = field(init=False)

    @property
    def fd(self) -> Fd:
        return Fd(self.healing.gfid, os.O_RDWR)


def _that_blamed(file: SmallFile) -> list[int]:
    """Return the sources that were blaming other copies."""
    return [child for child in file.need.sources if file.healing.copies[child].record.accuses]


Ask = Callable[[SmallFile, Answers[Any]], object]
"""Sends the requests of one step for one file."""


def can_heal_many(afr: ReplicaSet, run: Run) -> bool:
    """Return whether small files may be healed in batches.

    They may not if a replica is offline, unclean or shared with other clients, if there is an afr below, or during a
    scrub or the resolution of split-brains.
    """
    doubtful = run.thorough or run.resolving or afr.suspects.children or afr.suspects.being_refilled
    plain = not afr.afrs_below and not afr.choice.shared
    return not doubtful and len(afr.copies.up) == len(afr.children) and plain


def say_it_is_ours(
    afr: ReplicaSet, call: Call, gfid: Gfid, sources: Iterable[int], sinks: Iterable[int], to: Answers[Any]
) -> None:
    """Journal the `sinks` as heal targets on the `sources`."""
    told = [afr.copies.keys.pending[child] for child in sorted(sinks)]
    saying = call.with_xdata({MISSED_KEY: pack(Missed(b"", copy_tag(key), ours(gfid)) for key in told)})
    nodes = [afr.children[child] for child in sorted(sources)]
    to.wind(nodes, Translator.xattrop, saying, Loc(gfid), ADD, dict.fromkeys(told, ZEROS))


async def heal_many(afr: ReplicaSet, run: Run, waiting: dict[Gfid, None]) -> tuple[list[HealedFile], list[Gfid]]:
    """Heal one batch of files, taken from `waiting`.

    Return those that were healed, and those that must be healed individually.
    """
    batch, taken = Batch(afr, run), list[Gfid]()
    now = afr.seams.clock.monotonic
    end = now() + BATCH_SECONDS
    try:
        while waiting and len(taken) < BATCH_MAX and now() < end:
            some = list(islice(waiting, AT_ONCE))
            for gfid in some:
                del waiting[gfid]
            taken += some
            with afr.transactions.released(some):
                await batch.copy(some)
            await anyio.lowlevel.checkpoint()  # yield, since local bricks may never suspend
        healed = await batch.absolve()
    finally:
        await batch.unlock(batch.files)
    done = {file.gfid for file in healed}
    return healed, [gfid for gfid in taken if gfid not in done]


@define(eq=False)
class Batch:
    """Files that are healed together."""

    afr: ReplicaSet
    run: Run
    files: list[SmallFile] = field(init=False, factory=list)
    """The files that are locked."""
    call: Call = field(init=False)
    _began: int = field(init=False)
    """The membership epoch (`Copies.generation`) at the start."""

    def __attrs_post_init__(self) -> None:
        self.call = attrs.evolve(self.afr.copies.own_call(), attributes=False)
        self._began = self.afr.copies.generation

    # --- copying -----------------------------------------------------------------------------------------------------

    async def copy(self, gfids: Iterable[Gfid]) -> None:
        """Run steps 1 to 7 for these files. Skipped files are unlocked again."""
        everywhere = range(len(self.afr.children))
        new = [self._file(gfid, everywhere) for gfid in gfids]
        files = await self._locked(new, self.afr.healing_domain)
        files = await self._marked_as_incomplete(files)
        files = await self._locked(files, self.afr.name)
        files = [file for file in await self._inspected(files) if self._is_marked(file)]
        files = await self._each(files, self._say_it_is_ours)
        files = await self._each(files, self._shorten)
        files = await self._each(files, self._write)
        files = [file for file in files if all(wrote_all(each, len(file.need.data or b"")) for each in file.answers)]
        files = await self._each(files, self._set_xattrs)
        files = await self._each(files, self._set_attributes)
        self.run.pace.went_through(sum(len(file.need.data or b"") for file in files))
        await self.unlock(new, self.afr.name)
        await self.unlock([file for file in new if file not in files])
        self.files = [file for file in self.files if file.locked]

    def _file(self, gfid: Gfid, locked_on: Collection[int]) -> SmallFile:
        """Add a file to the batch."""
        file = SmallFile(Healing(self.afr, gfid, self.call, self.run), InodeLock(Loc(gfid), Flock()), locked_on)
        self.files.append(file)
        return file

    async def _each(
        self,
        files: Sequence[SmallFile],
        ask: Ask,
        harmless: Collection[int] = (),
        answers: Answers[Any] | None = None,
    ) -> list[SmallFile]:
        """Run one step for all files concurrently. Return those that hit no error other than `harmless` ones."""
        answers = Answers() if answers is None else answers
        ends = list[int]()
        for file in files:
            ask(file, answers)
            ends.append(len(answers.outcomes))
        outcomes, start = await self.afr.laggards.gather(answers, self.afr.copies.up), 0
        for file, end in zip(files, ends, strict=True):
            file.answers, start = outcomes[start:end], end
        if all(each.error is None for each in outcomes):
            return list(files)
        return [file for file in files if all(each.ok or each.errno in harmless for each in file.answers)]

    def _nodes(self, children: Collection[int]) -> list[Translator]:
        return [self.afr.children[child] for child in sorted(children)]

    @property
    def _questions(self) -> dict[str, int]:
        """The xdata of the lookup that inspects a locked file."""
        return {"list-xattr": 1, **self.afr.copies.keys.asked, **settling(Kind.DATA, Kind.METADATA)}

    async def _inspected(self, files: Sequence[SmallFile]) -> list[SmallFile]:
        """Inspect the files, and return the simple cases with their `need` set."""
        asked = self._questions
        asking = self.call.with_xdata(asked)
        asking_for_bytes = self.call.with_xdata({CONTENT_KEY: BYTES_MAX, **asked})

        tell_bytes = [node.whole_files for node in self.afr.children]

        def ask(file: SmallFile, to: Answers[Any]) -> None:
            empty = self.run.made.get(file.healing.gfid, ())
            for child, node in enumerate(self.afr.children):
                call = asking_for_bytes if tell_bytes[child] and child not in empty else asking
                to.wind([node], Translator.lookup, call, file.healing.loc)

        files = await self._each(files, ask)
        for file in files:
            file.healing.know(dict(enumerate(file.answers)))
        for child in (child for child, tells in enumerate(tell_bytes) if not tells):
            files = await self._read_on(child, files)
        simple = list[SmallFile]()
        for file in files:
            need = need_of(file.healing)
            if need is not None:
                file.need = need
                simple.append(file)
        return simple

    async def _read_on(self, child: int, files: Sequence[SmallFile]) -> list[SmallFile]:
        """Fetch the contents with `readv`, since a lookup would bypass a cipher below this child."""

        def ask(file: SmallFile, to: Answers[Any]) -> None:
            iatt = file.healing.found[child].iatt
            if iatt.is_file and 0 < iatt.size <= BYTES_MAX:
                to.wind(self._nodes([child]), Translator.readv, self.call, Fd(iatt.gfid), iatt.size, 0)

        files = await self._each(files, ask)
        for file in files:
            for answer in file.answers:
                file.healing.xattrs[child][CONTENT_KEY] = bytes(answer.reply.data)
        return files

    async def _marked_as_incomplete(self, files: Sequence[SmallFile]) -> list[SmallFile]:
        """Run step 2. No client has to wait for this sync."""
        new = [file for file in files if file.healing.gfid in self.run.made]
        old = await self._unchanged_by_hand(await self._inspected([file for file in files if file not in new]))
        marked = await self._synced(await self._each(old, self._say_incomplete), self._with_old_bytes)
        return await self._marks_first(new + marked)

    async def _marks_first(self, files: list[SmallFile]) -> list[SmallFile]:
        """Sync the flags of new files, so that a power loss cannot keep some of the data and lose the flag.

        One sync per replica covers all its files.
        """
        if not self.afr.ensure_durability:
            return files
        asking, answers = self.call.with_xdata({MARKS_FIRST_KEY: 1}), Answers[Any]()
        one = {child: file for file in files for child in self.run.made.get(file.healing.gfid, ())}
        for child, file in one.items():
            answers.wind(self._nodes([child]), Translator.fsync, asking, file.fd, 0)
        outcomes = zip(one, await self.afr.laggards.gather(answers, self.afr.copies.up), strict=True)
        failed = {child for child, each in outcomes if not each.ok and each.errno not in NEVER_SYNCED}
        return [file for file in files if failed.isdisjoint(self.run.made.get(file.healing.gfid, ()))]

    async def _unchanged_by_hand(self, files: Sequence[SmallFile]) -> list[SmallFile]:
        """Skip each file of which a copy that would be overwritten was edited or renamed out of band."""

        def ask(file: SmallFile, to: Answers[Any]) -> None:
            if self._with_old_bytes(file):
                asking = self.call.with_xdata({MISSED_KEY: page_of(file.healing.gfid)})
                to.wind(self._nodes(file.need.sources), Translator.getxattr, asking, ROOT_LOC, MISSED_KEY)

        return [file for file in await self._each(files, ask, NO_RECORD) if await self._is_as_recorded(file)]

    def _with_old_bytes(self, file: SmallFile) -> list[int]:
        """Return the sinks that have data which would be overwritten."""
        return [child for child in file.need.to_write if file.healing.copies[child].iatt.size]

    async def _is_as_recorded(self, file: SmallFile) -> bool:
        pages = [answer.value.values.get(MISSED_KEY) for answer in file.answers if answer.value is not None]
        entries = [entry for page in pages for entry in unpack(page) if not entry.name]
        for child in self._with_old_bytes(file):
            known = (copy_tag(self.afr.copies.keys.pending[child]), EVERY_COPY)
            stood = sorted((entry.stood for entry in entries if entry.copy in known), key=lambda each: not each.is_ours)
            if not await is_as_left(self.afr, child, file.healing.copies, stood[0] if stood else None):
                return False
        return await name_it_lacks(file.healing, min(file.need.sources), file.need.to_write) is None

    # --- steps for one file ------------------------------------------------------------------------------------------

    def _say_it_is_ours(self, file: SmallFile, to: Answers[Any]) -> None:
        """Journal the sinks as heal targets, even those that already have the data: their times are about to change."""
        gfid = file.healing.gfid
        sinks = file.need.sinks - self.run.made.get(gfid, set())
        if sinks and file.need.data is not None:
            say_it_is_ours(self.afr, self.call, gfid, file.need.sources, sinks, to)

    def _say_incomplete(self, file: SmallFile, to: Answers[Any]) -> None:
        silent = [child for child in file.need.to_write if not any(file.healing.copies[child].record.incomplete)]
        values = {self.afr.copies.keys.incomplete: packed(Kind.DATA, 1)}
        to.wind(self._nodes(silent), Translator.xattrop, self.call, file.healing.loc, ADD, values)

    def _is_marked(self, file: SmallFile) -> bool:
        """Return whether all copies to be written are flagged as partial.

        They may not be if, for example, a client has changed the file since step 2.
        """
        return all(any(file.healing.copies[child].record.incomplete) for child in file.need.to_write)

    def _shorten(self, file: SmallFile, to: Answers[Any]) -> None:
        size = len(file.need.data or b"")
        longer = [child for child in file.need.to_write if file.healing.copies[child].iatt.size > size]
        to.wind(self._nodes(longer), Translator.ftruncate, self.call, file.fd, size)

    def _write(self, file: SmallFile, to: Answers[Any]) -> None:
        if file.need.data:
            to.wind(self._nodes(file.need.to_write), Translator.writev, self.call, file.fd, file.need.data, 0)

    def _set_xattrs(self, file: SmallFile, to: Answers[Any]) -> None:
        for child, values in sorted(file.need.xattrs.items()):
            if values:
                to.wind(self._nodes([child]), Translator.setxattr, self.call, file.healing.loc, values)

    def _set_attributes(self, file: SmallFile, to: Answers[Any]) -> None:
        source = file.healing.copies[min(file.need.sources - file.healing.stand_ins)].iatt
        call = stamped(self.call, source.ctime_ns, 0)  # GlusterFS bricks take the ctime from the stamp
        to.wind(self._nodes(file.need.sinks), Translator.setattr, call, file.healing.loc, file.need.attributes)

    # --- clearing counters -------------------------------------------------------------------------------------------

    async def absolve(self) -> list[HealedFile]:
        """Run steps 8 and 9, and return the healed files."""
        files = await self._synced(self.files, lambda file: file.need.sinks)
        if self.afr.copies.generation != self._began:
            return []  # membership changed: a child may have lost power, and with it the writes before the sync
        # A new copy that is still blamed must keep its created-by-heal flag, or its data would count as an out-of-band
        # edit. So that flag is cleared last.
        files = await self._each(files, partial(self._take_back, on_new=False))
        await self._each(list(filter(self._has_missed_more_since_made, files)), self._say_it_is_ours)
        files = await self._each(files, partial(self._take_back, on_new=True))
        for file in files:
            self.afr.copies.ask_again(file.healing.gfid)
        healed = [file.healing for file in await self._synced(files, _that_blamed)]
        return [HealedFile(each.gfid, *each.roles()) for each in healed]

    def _has_missed_more_since_made(self, file: SmallFile) -> bool:
        """Return whether a copy that this heal created is still blamed after the counters were cleared.

        The journal then still has the pre-image from before the copy was recreated, and the next heal would take its
        contents for an out-of-band edit.
        """
        keys, copies = self.afr.copies.keys, file.healing.copies
        made = [keys.pending[child] for child in file.need.sinks if copies[child].record.was_made_whole]
        return any(unpacked(each.reply.values.get(key))[Kind.DATA] for each in file.answers for key in made)

    async def _synced(self, files: list[SmallFile], which: Callable[[SmallFile], Collection[int]]) -> list[SmallFile]:
        """Sync each file on the children that `which` selects. Return the files for which that succeeded."""
        gathered = self.call.with_xdata({GATHERED_SYNC_KEY: 1})

        def ask(file: SmallFile, to: Answers[Any]) -> None:
            to.wind(self._nodes(which(file)), Translator.fsync, gathered, file.fd, 0)

        return await self._each(files, ask, NEVER_SYNCED) if self.afr.ensure_durability else files

    def _take_back(self, file: SmallFile, to: Answers[Any], on_new: bool) -> None:
        """Subtract the counters that were read, which concern only the sinks that are now healed.

        `on_new` selects the copies that a heal created with their contents, or else all others. The same xattrop
        records the file's arbiters on a sink.
        """
        keys = self.afr.copies.keys
        for child, copy in sorted(file.healing.copies.items()):
            marks = {**copy.record.marks(keys), keys.incomplete: copy.record.incomplete}
            values = {key: taken_back(counters) for key, counters in marks.items() if any(counters)}
            values |= keys.standing_in(file.need.unsaid.get(child, ()))
            if values and copy.record.was_made_whole == on_new:
                to.wind(self._nodes([child]), Translator.xattrop, self.call, file.healing.loc, ADD, values)

    # --- locks -------------------------------------------------------------------------------------------------------

    async def _locked(self, files: Sequence[SmallFile], domain: str) -> list[SmallFile]:
        """Lock the files against other healers or against clients, without blocking. Busy files are skipped."""
        answers: Answers[Any] = Answers()

        def ask(file: SmallFile, to: Answers[Any]) -> None:
            file.lock.take(to, self._nodes(file.locked_on), self.call, domain, wait=False)
            file.locked.add(domain)

        try:
            return await self._each(files, ask, answers=answers)
        finally:
            if not answers.complete:
                self.afr.tasks.start(self._unlock_once_granted(files, domain, answers))

    async def _unlock_once_granted(self, files: Sequence[SmallFile], domain: str, answers: Answers[Any]) -> None:
        """Unlock after a cancellation with lock requests in flight, which a child may grant after the first unlocks."""
        await answers.all()
        for file in files:
            file.locked = {domain}
        await self.unlock(files)

    async def unlock(self, files: Iterable[SmallFile], domain: str = "") -> None:
        """Release the locks of one domain, or of both.

        All unlocks are sent before anything is awaited, so cancellation cannot leak a lock.
        """
        answers: Answers[Any] = Answers()
        for file in files:
            for each in sorted(file.locked) if not domain else file.locked & {domain}:
                self.afr.laggards.give(answers, file.locked_on, file.lock, self.call, each)
                file.locked.remove(each)
        await given(self.afr, answers)
