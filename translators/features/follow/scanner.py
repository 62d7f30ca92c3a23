"""Keeps the catalog's picture of the volume up to date, and marks the paths that may differ on the target."""

import fnmatch
import re
from collections.abc import Sequence
from functools import partial
from itertools import chain

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Gfid, Iatt, Translator
from volgraph.graph.errors import ABSENT
from volgraph.graph.staging import STAGED_GLOB

from .catalog import Catalog, Entry, ListingState
from .changes import Changed, Changes
from .helpers import joined, list_directory, look_up, name_of, paced, parent_of, reason_of
from .store import text_of

RESTORING = b".volgraph-restoring-"
"""The prefix of the name under which `restore` writes a file. Such files are never copied."""


def exclusion(patterns: Sequence[str]) -> re.Pattern[str]:
    """Compile globs for `/path`. One that starts with a slash matches from the root, and any other at every depth."""
    globs = [each.rstrip("/") for each in (*patterns, "/lost+found", STAGED_GLOB, f"{RESTORING.decode()}*")]
    return re.compile("|".join(fnmatch.translate(each if each.startswith("/") else f"*/{each}") for each in globs))


class Scanner:
    """Scans can be cancelled at any point, and continue where they were."""

    def __init__(self, child: Translator, catalog: Catalog, changes: Changes, exclude: Sequence[str]) -> None:
        self._child, self._catalog, self._changes = child, catalog, changes
        self._excluded = exclusion(exclude)
        self._call = Call()
        self._batch: set[Changed] = set()
        self._batch_since = 0
        self._root_is_due = True
        self.has_index = False
        """Whether the catalog has had the target's index. Until then, `sent_until` decides what counts as changed."""
        self.sent_until = 0
        """The start of the last round that ran to its end."""
        self.failure = ""
        """The first error of the last scan. The tree may lack entries then."""

    @property
    def is_complete(self) -> bool:
        """Whether every directory has been listed, and every change that was taken has been looked at."""
        has_work = self._root_is_due or self._batch or self._catalog.next_directory(ListingState.DUE)
        return not (has_work or self.failure)

    def start_over(self) -> None:
        """Have the next scan list every directory."""
        self._root_is_due = True

    async def scan(self) -> None:
        """Look at the recorded changes, and list the directories that are new, due or have failed before."""
        catalog, self.failure = self._catalog, ""
        self._root_is_due |= self._changes.overflowed
        if not self._batch:
            self._batch_since = self._changes.since or self._now()
        self._batch |= self._changes.take()
        while failed := catalog.next_directory(ListingState.FAILED):
            catalog.set_listing(failed.path, ListingState.DUE)
        if self._root_is_due:
            await self._found(b"", (await self._child.lookup(self._call, ROOT_LOC)).iatt, None, relist=True)
            self._root_is_due = False
        async for changed in paced(tuple(self._batch), 20):
            await self._look_at(*changed)
            self._batch.remove(changed)
        while directory := catalog.next_directory(ListingState.DUE):
            await self._list(directory)

    def _now(self) -> int:
        return self._child.seams.clock.time_ns()

    def is_excluded(self, path: bytes) -> bool:
        return self._excluded.match("/" + text_of(path)) is not None

    async def _look_at(self, gfid: Gfid, name: bytes) -> None:
        """An object that is not in the tree is new. It is found through the change that gave it its name."""
        for entry in self._catalog.entries_of(gfid):
            if name and entry.is_dir:
                await self.refresh(joined(entry.path, name), self._batch_since)
                if (entry.gfid, b"") in self._batch or self._catalog.todo(entry.path):
                    continue
            await self.refresh(entry.path, self._batch_since)

    async def refresh(self, path: bytes, changed_at: int | None, relist: bool = False) -> None:
        """Look one path up again. `changed_at` is given if a change of it was recorded."""
        parent = self._catalog.entry(parent_of(path))
        if parent is None or not parent.is_dir or (path and self.is_excluded(path)):
            return
        try:
            if path:
                iatt = await look_up(self._child, self._call, Gfid(parent.gfid), name_of(path))
            else:
                iatt = (await self._child.lookup(self._call, ROOT_LOC)).iatt
        except OSError as error:
            self._fail(parent.path, path, error)
        else:
            await (self._drop(path) if iatt is None else self._found(path, iatt, changed_at, relist))

    def _fail(self, directory: bytes, path: bytes, error: OSError) -> None:
        self.failure = self.failure or f"cannot scan /{text_of(path)}: {reason_of(error)}"
        self._catalog.set_listing(directory, ListingState.FAILED)

    async def _list(self, directory: Entry) -> None:
        catalog, began = self._catalog, self._catalog.next_stamp()
        try:
            await list_directory(self._child, self._call, Gfid(directory.gfid), partial(self._listed, directory.path))
        except OSError as error:
            if error.errno in ABSENT and directory.gfid != ROOT_GFID:
                await self.refresh(directory.path, None)
            if (now := catalog.entry(directory.path)) and now.gfid == directory.gfid:
                self._fail(directory.path, directory.path, error)
            return
        async for path, stamp in paced(catalog.children(directory.path)):
            if stamp < began:  # not listed, but a listing may skip entries that change meanwhile
                await self.refresh(path, None, relist=True)
        catalog.end_listing(directory.path)

    async def _listed(self, directory: bytes, name: bytes, iatt: Iatt | None) -> None:
        path = joined(directory, name)
        if iatt is None:
            await self.refresh(path, None, relist=True)
        elif not self.is_excluded(path):
            await self._found(path, iatt, None, relist=True)

    async def _found(self, path: bytes, iatt: Iatt, changed_at: int | None, relist: bool) -> None:
        old, new = self._catalog.entry(path), Entry.of(path, iatt)
        is_known = old is not None and old.gfid == new.gfid
        if old is not None and old.is_dir and not is_known:
            await self._drop(path)
        listing = ListingState.DONE if not new.is_dir else ListingState.DUE if relist or not is_known else None
        self._catalog.set_entry(new, listing)
        if changed_at is not None:
            self._catalog.mark(path, new, changed_at, forced=True)
        elif self.has_index:
            self.compare(new)
        elif (
            changed_at := new.ctime if path else new.mtime
        ) > self.sent_until:  # the root's xattrs change all the time
            self._catalog.mark(path, new, min(changed_at, self._now()))

    def compare(self, entry: Entry, forced: bool = False) -> None:
        """Mark an entry unless the index shows that the target has it."""
        catalog, now = self._catalog, self._now()
        row, todo = catalog.row(entry.path), catalog.todo(entry.path)
        if row is None or not row.resembles(entry):
            catalog.mark(entry.path, entry, min(max(entry.ctime, self.sent_until), now), forced)
        elif forced or todo is not None or not row.is_current(entry, now) or not catalog.is_intact(row):
            catalog.mark(entry.path, entry, now, forced)

    async def _drop(self, path: bytes) -> None:
        """Remove a path and everything below it from the tree."""
        catalog = self._catalog
        if (top := catalog.entry(path)) is None:
            return
        if top.is_dir:
            catalog.set_listing(path, ListingState.DUE)  # in case this is cancelled, and the directory comes back
        async for entry in paced(chain(catalog.entries_below(path), [top])):
            catalog.drop_entry(entry.path)
            catalog.mark(entry.path, None, self._now())
