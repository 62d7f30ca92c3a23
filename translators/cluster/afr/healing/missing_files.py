"""Small files that copies lack, made there with their contents.

A heal makes most objects empty, and fills them later. For a small file that takes twenty fops, and most files that a
new disk lacks are small. So they are made whole, many at once, while their directory is healed:

1. Lock the files on the copies that have them, against other healers and against changes.
2. Read each file there, with its attributes. One that is no simple case (see `simple_files`) is left out.
3. Make it by one `mknod` on the copies that lack it. The new copy says itself that it is not complete: a loss of power
   may keep its name and lose its bytes.
4. Let clients change the files again. Other healers still keep off.
5. Sync what was made, for a whole batch. Then take back the marks that were read in step 2, and that of step 3.

A copy that is made like this was never blamed by this heal, and needs no blame: if the healer is killed, the new copy
says itself that it has to be looked at.

A file that is left out, or that meets an error, is made empty and filled later.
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
    """A file that some children lack at its place."""

    gfid: Gfid
    place: Loc
    lacked_by: frozenset[int]


def can_make_whole(afr: ReplicaSet, run: Run) -> bool:
    """May small files be made with their contents? Not if a child does not know how, or is to hold no bytes; nor if the
    spec leaves out a copy: what that one misses has to be told to the new copies, too."""
    return can_heal_many(afr, run) and afr.whole_files and not afr.copies.left_out


@define(eq=False)
class MissingFiles(Batch):
    """The missing files of one directory. Its names must be locked."""

    healed: list[HealedFile] = field(init=False, factory=list)
    """The files that are equal on all copies now."""
    begun: set[Gfid] = field(init=False, factory=set)
    """The files that were made on any child, healed or not."""
    _missing: dict[Gfid, MissingFile] = field(init=False, factory=dict)
    _refused: bool = field(init=False, default=False)
    """A brick can make no file whole in this directory."""

    async def make(self, files: Iterable[MissingFile]) -> set[tuple[bytes, int]]:
        """Steps 1 to 4. Returns the names that were made, with the child."""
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
        """Step 5. What is not healed by then stays marked, for the heal of the file itself."""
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
