"""Batch creation of missing small files together with their contents.

A heal normally creates an object empty and fills it later. That takes twenty fops for a small file, and most files that
a new disk lacks are small. So they are created complete, in batches, while their directory is healed:

1. Lock the files against other healers and against clients, on the replicas that have them.
2. Read each file and its attributes there. Skip any that is not a simple case (see `need_of_missing`).
3. Create it with a single `mknod` on the replicas that lack it. The new copy is flagged as partial, because a power
   loss may keep its name and lose its data.
4. Let clients change the files again. Other healers stay locked out.
5. Sync the new files, once per batch. Then clear the counters read in step 2 and the flag of step 3.

This heal never blames such a copy, and need not: if the healer is killed, the copy's own flag brings it to the next
heal.

A file that is skipped or hits an error is created empty and filled later.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any

from volgraph.graph import Answers, Gfid, Loc, Translator
from volgraph.graph.keys import CONTENT_KEY
from volgraph.graph.lazy_attrs import define, field, frozen
from volgraph.graph.stamps import Stamp, stamped
from volgraph.graph.whole_files import WholeFile

from ..changelog import COUNTERS, NONE, Record, made_whole
from ..replica_set import ReplicaSet
from ..verdict import Copy
from .healing import HealedFile, Run
from .simple_files import BYTES_MAX, need_of_missing
from .small_files import AT_ONCE, BATCH_MAX, Batch, SmallFile, can_heal_many


@frozen
class MissingFile:
    """A file that some children lack at its proper location."""

    gfid: Gfid
    place: Loc
    lacked_by: frozenset[int]


def can_make_whole(afr: ReplicaSet, run: Run) -> bool:
    """Return whether small files may be created together with their contents.

    They may not if a child does not support that or is an arbiter. Nor if the spec omits a replica, since what that
    replica has missed must be journaled on the new copies too.
    """
    return can_heal_many(afr, run) and afr.whole_files and not afr.copies.left_out


@define(eq=False)
class MissingFiles(Batch):
    """Creates the missing files of one directory, whose entries must be locked."""

    healed: list[HealedFile] = field(init=False, factory=list)
    """The files that are now in sync on all replicas."""
    begun: set[Gfid] = field(init=False, factory=set)
    """The files that were created on any child, whether healed or not."""
    _missing: dict[Gfid, MissingFile] = field(init=False, factory=dict)
    _refused: bool = field(init=False, default=False)
    """True if a brick cannot create files with their contents in this directory."""

    async def make(self, files: Iterable[MissingFile]) -> set[tuple[bytes, int]]:
        """Run steps 1 to 4. Return the (name, child) pairs that were created."""
        made, left = set[tuple[bytes, int]](), iter(files)
        while not (self._refused or self.run.makes_none_whole) and (some := list(islice(left, AT_ONCE))):
            self._missing = {each.gfid: each for each in some}
            with self.afr.transactions.released(self._missing.keys()):
                made |= await self._make(some)
            if len(self.files) >= BATCH_MAX:
                await self.end()
            await self.run.pace.give_way(self.afr)
        return made

    async def end(self) -> None:
        """Run step 5. A file that is not healed by then keeps its counters and is healed individually."""
        self.healed += await self.absolve()
        await self.unlock_all()

    async def unlock_all(self) -> None:
        await self.unlock(self.files)
        self.files = []

    async def _make(self, missing: Sequence[MissingFile]) -> set[tuple[bytes, int]]:
        everywhere = frozenset(range(len(self.afr.children)))
        new = [self._file(each.gfid, everywhere - each.lacked_by) for each in missing]
        files = await self._locked(await self._locked(new, self.afr.healing_domain), self.afr.name)
        files = [file for file in await self._each(files, self._ask_for_all) if self._is_simple(file)]
        complete = await self._each(files, self._make_whole)
        errors = {answer.errno for file in files for answer in file.answers if not answer.ok}
        self._refused = bool(errors & {errno.EOPNOTSUPP, errno.ENOSYS})
        self.run.makes_none_whole = errno.ENOSYS in errors
        self.run.pace.went_through(sum(len(file.need.data or b"") for file in complete))
        await self.unlock(new, self.afr.name)
        await self.unlock([file for file in new if file not in complete])
        self.files = [file for file in self.files if file.locked]
        made = [
            (file.healing.gfid, child)
            for file in files
            for child, answer in zip(sorted(file.need.sinks), file.answers, strict=True)
            if answer.ok
        ]
        self.begun |= {gfid for gfid, _ in made}
        return {(self._missing[gfid].place.name, child) for gfid, child in made}

    def _ask_for_all(self, file: SmallFile, to: Answers[Any]) -> None:
        asking = self.call.with_xdata({CONTENT_KEY: BYTES_MAX, **self._questions})
        to.wind(self._nodes(file.locked_on), Translator.lookup, asking, file.healing.loc)

    def _is_simple(self, file: SmallFile) -> bool:
        healing, sinks = file.healing, self._missing[file.healing.gfid].lacked_by
        healing.know(dict(zip(sorted(file.locked_on), file.answers, strict=True)))
        need = need_of_missing(healing, sinks)
        if need is None:
            return False
        file.need = need
        source = healing.copies[min(need.sources)].iatt
        for sink in sinks:
            nothing = [NONE] * len(self.afr.copies.keys.pending)
            healing.found[sink] = Copy(source, Record(nothing, incomplete=made_whole(source)))
        healing.blamed |= sinks
        return True

    def _make_whole(self, file: SmallFile, to: Answers[Any]) -> None:
        need, source = file.need, file.healing.copies[min(file.need.sources)].iatt
        new = WholeFile(need.data or b"", source.uid, source.gid, source.atime_ns, source.mtime_ns)
        mark = {self.afr.copies.keys.incomplete: COUNTERS.pack(*made_whole(source))}
        xattrs = {"gfid-req": source.gfid, **mark, **new.xdata}
        place = self._missing[source.gfid].place
        for child, own in sorted(need.xattrs.items()):
            making = stamped(self.call.with_xdata({**own, **xattrs}), source.ctime_ns, Stamp.ALL)
            to.wind(self._nodes([child]), Translator.mknod, making, place, source.mode, 0, 0)
