"""`volgraph drain` for a failing disk that Linux has made read-only, and that is therefore offline in the unify.

The disk is opened separately from the volume, and each file whose label names it is copied to another child. No client
can write to the file meanwhile. The copy becomes authoritative when the label is switched to it. A backlog entry
removes the old copy if its disk ever becomes writable again.

A killed drain leaves at most a duplicate, which the next drain finds identical and reuses.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeGuard

import anyio

from volgraph.graph import ROOT_GFID, Entry, Fd, Gfid, Iatt, Loc, Translator, fan_out
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.whole_listing import entries_of
from volgraph.translators.storage.posix import Posix

from . import directory_heal
from .copying import Copy
from .debts import Debt, folder_of_debts, owe, read_debts
from .hidden import STAGING, is_hidden
from .holders import Found, found_at, object_or_none
from .known_disks import require_its_disk
from .labels import label_of, set_label
from .members import Members
from .moved import NEXT_TARGET, ROUNDS, File, Left, Moved, Report
from .paying import is_at
from .relocating import CHANGED, Stays, domains_above
from .same_files import have_same_bytes
from .strays import in_free_place, is_of_disk
from .transaction import change_names
from .verdict import ABSENT, NO_ROOM, merged

GIVE_UP = "heal --forget gives it up, with the disk"
NOT_READ = f"the disk cannot read it: try fsck; {GIVE_UP}"
SAVED_ANEW = "it was replaced out of band: copy it from the disk to a safe place first, then into the volume"
OLD_COPY = f"the file is lost, and this is an old copy: copy it from the disk if you want it; {GIVE_UP}"
NOT_USED = f"the volume does not use this file: copy it from the disk if you want it; {GIVE_UP}"


def can_be_rescued(child: Translator, members: Members) -> TypeGuard[Posix]:
    """Return whether `child` is a known, read-only disk that can be rescued.

    That is never so below a mirror, whose other replica has the files, possibly in later versions.
    """
    is_known = members.namespace_trusted and bool(members.disk_of(child))
    return isinstance(child, Posix) and child.can_only_be_read and is_known and not domains_above(members.unify)


@define
class Rescue:
    """Copies the files of an offline, read-only child to other children."""

    members: Members
    child: Posix
    targets: Callable[[File], Awaitable[Sequence[Translator]]]
    """Returns the candidate children for a file, best first."""
    placed: Callable[[Translator], object]
    report: Report
    moved: Moved = field(factory=Moved)
    _disk: Translator = field(init=False)
    """A read-only node on the child's directory."""
    _left: dict[Gfid, Left] = field(factory=dict)

    async def run(self) -> None:
        """Run the rescue. Raise EINVAL if the child has the wrong disk, or a rolled-back one."""
        async with self.child.opened_to_read() as self._disk:
            await require_its_disk(self.members, self.child.name, self._disk)
            self.members.readers[self.child] = self._disk
            try:
                for _ in range(ROUNDS):  # a client may rename a file into a directory that was already visited
                    if not await self._move_all():
                        break
                others = await self._still_there()
            finally:
                del self.members.readers[self.child]
        self.moved.left += [*self._left.values(), *others]

    async def _move_all(self) -> bool:
        """Run one pass. Return False if there was nothing to move."""
        files = [names for gfid, names in (await self._files()).items() if gfid not in self._left]
        self.moved.total = self.moved.files + sum(map(len, files))
        self.moved.total_bytes = self.moved.bytes + sum(names[0].size for names in files)
        for names in files:
            try:
                self.placed(await self._move(names))
                self.moved.files += len(names)
            except (Stays, OSError) as error:
                self.members.require_up(self.members.namespace)
                if str(error) != CHANGED and getattr(error, "errno", 0) not in ABSENT:
                    self._left[names[0].gfid] = Left(names[0].path, getattr(error, "strerror", None) or str(error))
            self.report(self.moved)
        return bool(files)

    async def _files(self) -> dict[Gfid, list[File]]:
        """Return the child's files, each with its names.

        The names come from the namespace, as the disk has missed renames and may be unable to list a directory.
        """
        members, files = self.members, dict[Gfid, list[File]]()
        for loc, path, iatt in await self._names_on(members.namespace):
            found = None if iatt is None else await self._found(iatt.gfid, path)
            if found is not None and found.is_dir:
                with suppress(OSError):
                    await directory_heal.compare(members, loc, found.iatt)
            elif found is not None and found.is_away and await self._is_ours(found, path):
                size = found.label.size if found.label else 0
                files.setdefault(found.gfid, []).append(File(loc, path, found.gfid, size, found.iatt.nlink))
        return files

    async def _is_ours(self, found: Found, path: bytes) -> bool:
        """Return whether an offline file is to be rescued from this disk.

        An earlier rescue may have moved it to a disk that has since failed.
        """
        members, label, ours = self.members, found.label, self.members.disk_of(self.child)
        if label is not None and label.disk == ours:
            return True
        (there,) = await fan_out((self._disk,), Translator.lookup, members.own_call(), Loc(found.gfid))
        if label is None or there.value is None:
            return label is None and there.errno not in ABSENT
        if (holder := members.child_with(label.disk)) in members.children_away and holder is not None:
            self._left[found.gfid] = Left(path, f"it has moved to {holder.name}, which is away: see to that disk first")
        elif label.outdates(there.value.iatt, self.child, ours):
            self._left[found.gfid] = Left(path, OLD_COPY)
        return found.gfid not in self._left

    async def _still_there(self) -> list[Left]:
        """Return the other files that would be lost with the disk."""
        members, left, told = self.members, list[Left](), {each.path for each in self._left.values()}
        owed = set[Gfid]()
        with suppress(FileNotFoundError):
            owed = {debt.gfid for debt in (await read_debts(members, await folder_of_debts(members))).values()}
        for _, path, iatt in await self._names_on(self._disk):
            if path in told or (iatt is not None and (iatt.is_dir or iatt.gfid in self._left)):
                continue
            if iatt is None or iatt.gfid not in owed:
                left.append(Left(path, NOT_USED))
            elif (found := await self._found(iatt.gfid, path)) is not None and found.holder is None:
                left.append(Left(path, CHANGED))
        return left

    async def _names_on(self, node: Translator) -> list[tuple[Loc, bytes, Iatt | None]]:
        """Return the loc, path and attributes of every entry on a node, with directories before their contents."""
        names, todo = list[tuple[Loc, bytes, Iatt | None]](), [(ROOT_GFID, b"")]
        while todo:
            directory, above = todo.pop()
            entries = list[Entry]()
            try:
                await entries_of(node, self.members.own_call(), directory, attributes=True, into=entries)
            except OSError as error:
                if node is self._disk:
                    self._left[directory] = Left(above or b"/", NOT_READ)
                elif error.errno not in ABSENT:
                    raise
            for entry in entries:
                loc, path, iatt = Loc(parent=directory, name=entry.name), above + b"/" + entry.name, entry.iatt
                if not (is_hidden(loc) or loc == STAGING or (iatt is None and is_of_disk(loc))):
                    names.append((loc, path, iatt))
                    todo += [(iatt.gfid, path)] if iatt is not None and iatt.is_dir else []
        return names

    async def _found(self, gfid: Gfid, path: bytes) -> Found | None:
        """Look up a file. Return None if a client has removed it, or if the lookup fails and the file must stay."""
        try:
            return await found_at(self.members, self.members.own_call(), Loc(gfid))
        except OSError as error:
            self.members.require_up(self.members.namespace)
            if error.errno not in ABSENT:
                self._left[gfid] = Left(path, str(error.filename or error.strerror))
            return None

    # --- one file ----------------------------------------------------------------------------------------------------

    async def _move(self, names: Sequence[File]) -> Translator:
        """Rescue one file and return its new holder, or raise `Stays`."""
        members, gfid, refusals = self.members, names[0].gfid, list[OSError]()
        for file in names:
            (named,) = await fan_out((self._disk,), Translator.lookup, members.own_call(), file.loc)
            if named.errno == errno.ENODATA:
                raise Stays(SAVED_ANEW)
        try:
            iatt = (await self._disk.lookup(members.own_call(), Loc(gfid))).iatt
        except OSError:
            raise Stays(NOT_READ) from None
        label = await label_of(members, gfid)
        if label is None or label.disk != members.disk_of(self.child):  # label it, or an incomplete copy would be used
            await set_label(members, gfid, self.child, iatt)
        for child in members.children_up:
            if await is_at(members, child, gfid, Loc(gfid)):
                if iatt.is_file and not await have_same_bytes(members, self._disk, gfid, child, gfid):
                    raise Stays(f"{child.name} has another version of it: move one of the two to a safe place")
                await self._switch(names, child)
                return child
        for target in await self.targets(names[0]):
            before = self.moved.bytes
            try:
                await self._copy(names, iatt, target)
                return target
            except OSError as error:
                self.moved.bytes = before
                if error.errno not in NO_ROOM:
                    await self._require_readable(iatt)
                if error.errno not in NEXT_TARGET:
                    raise
                refusals.append(error)
        raise refusals[0]

    async def _require_readable(self, iatt: Iatt) -> None:
        try:
            if iatt.is_file:
                await have_same_bytes(self.members, self._disk, iatt.gfid, self._disk, iatt.gfid)
        except OSError:
            raise Stays(NOT_READ) from None

    async def _copy(self, names: Sequence[File], iatt: Iatt, target: Translator) -> None:
        copy = await Copy.begin(self.members, iatt.gfid, self._disk, target, self._copied)
        try:
            if iatt.is_file:
                await copy.catch_up(iatt.size)
                if not copy.is_whole:
                    raise Stays(NOT_READ)
            found = await self._found(iatt.gfid, names[0].path)
            await copy.take_attributes(iatt if found is None else merged(found.entry.iatt, iatt))
            await copy.sync()
            await self._switch(names, target, copy.staged)
        finally:
            copy.close()
            with anyio.CancelScope(shield=True), suppress(OSError):
                await target.unlink(self.members.own_call(), copy.staged)

    def _copied(self, count: int) -> None:
        self.moved.bytes += count
        self.report(self.moved)

    def _switch(self, names: Sequence[File], target: Translator, staged: Loc | None = None) -> Awaitable[None]:
        """Link the copy under the file's names, and point the label at it.

        Both the copy and the label are synced. The old copy must not become authoritative again after a power failure,
        as clients may have written to the new one.
        """
        members, gfid, locs = self.members, names[0].gfid, tuple(file.loc for file in names)
        call = members.own_call()

        async def work() -> None:
            for loc in locs:
                found = await object_or_none(members, call, loc)
                if found is None or found.gfid != gfid or found.entry.iatt.nlink != len(locs):
                    raise Stays(CHANGED)
            for loc in locs:
                await owe(members, Debt(gfid, members.disk_of(self.child), loc))
                if not await is_at(members, target, gfid, loc):
                    await in_free_place(members, target, loc, partial(target.link, call, Loc(gfid), loc))
            if staged is not None:
                await target.unlink(call, staged)
            iatt = (await target.lookup(call, Loc(gfid))).iatt
            if iatt.is_file:
                await target.fsync(call, Fd(gfid, os.O_RDWR), 0)
            await set_label(members, gfid, target, iatt)
            if iatt.is_file:
                await members.namespace.fsync(call, Fd(gfid, os.O_RDWR), 0)

        return members.tasks.start(change_names(members, locs, work))
