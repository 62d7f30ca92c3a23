"""Adoption of objects that were created on a replica out of band, and so have no gfid.

Each is assigned a gfid when its directory is healed, and is an ordinary object from then on. Objects at the same name
on several replicas become one object. Their contents are compared later, when that object is healed.

A replica that missed changes is first blamed for the contents. The heal then compares its copy and saves it as a
conflict copy if it differs. The exception is a copy that exactly matches the pre-image of the first missed change. That
one was not edited: the disk was restored from a backup without xattrs.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

import anyio.lowlevel
import attrs

from volgraph.graph import Entry, Gfid, Iatt, Loc, ObjectsChanged
from volgraph.graph.errors import DAMAGED, UNUSABLE
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.missed import Stood
from volgraph.graph.replies import FILE

from ..changelog import Kind
from ..on_record import missed_by_copies, owe_contents
from ..reads.inspecting import copies_of, look
from ..reads.listing import COPYING, GLUSTERFS_OWN, attributes_of, entries_of
from .healing import Healing
from .judging_names import Judge
from .keeping import give_own_gfid


@define(eq=False)
class Adoption:
    """Assigns gfids to the out-of-band objects in one directory.

    `found` is called with each object that needs healing as a result.
    """

    healing: Healing
    judge: Judge
    found: Callable[[Gfid], None]
    changed: bool = field(init=False, default=False)
    damaged: dict[bytes, set[int]] = field(init=False, factory=dict)
    """By name, the children on which that entry is damaged."""
    unusable: dict[bytes, dict[int, int | None]] = field(init=False, factory=dict)
    """By name and child, the errno of an entry that the brick cannot use (see `UNUSABLE`)."""
    without_gfid: set[bytes] = field(init=False, factory=set)
    """The names at which an object got no gfid, because another child's entry is damaged or unusable."""

    async def at(self, name: bytes) -> dict[int, Iatt]:
        """Return each child's object at one name.

        Objects without a gfid are omitted. They get one when the whole directory is healed.
        """
        holding: dict[int, Iatt] = {}
        for child in self.healing.members:
            with suppress(FileNotFoundError), self._noting_unusable(name, child):
                place = Loc(parent=self.healing.gfid, name=name)
                iatt = await attributes_of(self.healing.child(child), self.healing.call, place)
                if iatt is not None:
                    holding[child] = iatt
        return holding

    async def names(self) -> dict[bytes, dict[int, Iatt]]:
        """Return each child's object at every name, assigning gfids to those that have none."""
        healing = self.healing
        holders: dict[bytes, dict[int, Iatt]] = {}
        nameless: dict[bytes, dict[int, int]] = {}
        for child in healing.members:
            for entry in await self._listed(child):
                place = Loc(parent=healing.gfid, name=entry.name)
                if entry.name.startswith(GLUSTERFS_OWN):
                    continue
                if entry.name.startswith(COPYING):  # left by a killed heal
                    await healing.child(child).unlink(healing.call, place)
                    continue
                try:
                    iatt = entry.iatt or await attributes_of(healing.child(child), healing.call, place)
                except FileNotFoundError:
                    continue  # renamed or removed out of band since the listing
                except OSError as error:
                    if error.errno in UNUSABLE:
                        self.unusable.setdefault(entry.name, {})[child] = error.errno
                    elif error.errno in DAMAGED:
                        self.damaged.setdefault(entry.name, set()).add(child)
                    else:
                        raise
                    continue
                if iatt is None:
                    nameless.setdefault(entry.name, {})[child] = entry.kind
                else:
                    holders.setdefault(entry.name, {})[child] = iatt
        for name, kinds in nameless.items():
            if name in self.damaged or name in self.unusable:
                self.without_gfid.add(name)
                continue
            await anyio.lowlevel.checkpoint()
            await self._part_backups(name, kinds, holders)
            await self._adopt(name, kinds, holders.setdefault(name, {}))
        return {name: holding for name, holding in holders.items() if holding}

    @contextmanager
    def _noting_unusable(self, name: bytes, child: int) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno not in UNUSABLE:
                raise
            self.unusable.setdefault(name, {})[child] = error.errno

    async def _listed(self, child: int) -> list[Entry]:
        """List the directory on one child.

        Raises Damaged if its file system cannot. The next pass continues without this replica, if that is allowed.
        """
        healing = self.healing
        try:
            return await entries_of(healing.child(child), healing.call, healing.gfid, attributes=True)
        except OSError as error:
            if error.errno not in DAMAGED:
                raise
        healing.run.unreadable.setdefault(healing.gfid, set()).add(child)
        healing.damaged, healing.progress = frozenset((child,)), True
        raise healing.damage()

    async def _part_backups(self, name: bytes, kinds: dict[int, int], holders: dict[bytes, dict[int, Iatt]]) -> None:
        """Give an editor's backup file a gfid of its own.

        Some editors rename the old file to `name~` and write a new one. The new file can then take the old gfid and is
        treated like any other edit.
        """
        files = {iatt.gfid for iatt in holders.get(name, {}).values() if iatt.is_file and iatt.nlink == 1}
        if len(files) != 1:
            return
        (gfid,) = files
        for child in sorted(child for child, kind in kinds.items() if kind == FILE):
            if self.judge.may_link(name, child) or not await self.healing.has(child, gfid):
                continue
            for other, holding in holders.items():
                iatt = holding.get(child)
                is_backup = iatt is not None and iatt.gfid == gfid and iatt.nlink == len(holding) == 1
                if iatt is not None and is_backup and not self.judge.outdated(other, child):
                    holding[child] = await give_own_gfid(self.healing, child, other, iatt, self._new_gfid())
                    self.healing.afr.rise(ObjectsChanged(self.healing.afr, ((self.healing.gfid, other),)))

    async def _adopt(self, name: bytes, kinds: dict[int, int], holding: dict[int, Iatt]) -> None:
        """Assign gfids to the objects at one name that have none.

        `kinds` gives their file types by child, and `holding` the objects that the other children have there.

        1. If the up-to-date replicas have one object there, an object of the same type becomes a copy of it.
        2. If they have none or several, the objects of one type become a single new object.
        3. An object of another type becomes a separate new object.
        """
        judge = self.judge
        known = {iatt.gfid: iatt.kind >> 12 for child, iatt in holding.items() if not judge.outdated(name, child)}
        shared = next(iter(known)) if len(known) == 1 else self._new_gfid()
        kind = known.get(shared)
        for child, own_kind in sorted(kinds.items()):
            judge.by_hand.add((name, child))
            kind = own_kind if kind is None else kind
            alike = own_kind == kind
            holders = [each for each, iatt in holding.items() if iatt.gfid == shared]
            stood = list[Stood]()
            if alike and (judge.outdated(name, child) or await self._is_blamed(child, shared)):
                stood = await self._stood_before(name, child, shared)
                await owe_contents(self.healing.afr, self.healing.call, shared, child, holders)
            if alike and holders and own_kind == FILE:
                self.healing.afr.copies.saved_anew.add(shared)
                self.healing.afr.copies.ask_again(shared)
            iatt = await self._give(child, name, shared if alike else self._new_gfid())
            if iatt is not None and await self._is_one_of(child, iatt, stood):
                await self.healing.say_it_is_ours(shared, holders, [child])
            if iatt is None:  # the replica has that gfid under another name: moved or copied out of band
                iatt = await self._give(child, name, self._new_gfid())
            if iatt is not None:
                holding[child] = iatt
                self.changed = self.healing.progress = True
                self.healing.look_into(iatt.gfid)
                self.found(iatt.gfid)

    async def _stood_before(self, name: bytes, child: int, gfid: Gfid) -> list[Stood]:
        """Return this replica's pre-images: the file that the volume replaced, and the current file's old state."""
        contents = await missed_by_copies(self.healing.afr, self.healing.call, gfid)
        found = [record.get(child) for record in (self.judge.missed.get(name, {}), contents.get(b"", {}))]
        return [stood for stood in found if stood is not None and stood.size >= 0]

    async def _is_one_of(self, child: int, iatt: Iatt, files: Sequence[Stood]) -> bool:
        """Return whether the replica's file matches one of these pre-images, ignoring the gfid."""
        for stood in files:
            if await self.healing.afr.clocks.is_still(child, iatt, attrs.evolve(stood, gfid=iatt.gfid)):
                return True
        return False

    async def _is_blamed(self, child: int, gfid: Gfid) -> bool:
        """Return whether this replica is blamed for the contents of the object that was at the name before.

        A heal would then overwrite the out-of-band file that has taken its place.
        """
        healing = self.healing
        copies = copies_of(healing.afr.copies.keys, await look(healing.afr, healing.call, Loc(gfid)))
        return any(copy.record.pending[child][Kind.DATA] for copy in copies.values())

    def _new_gfid(self) -> Gfid:
        return self.healing.afr.seams.new_gfid()

    async def _give(self, child: int, name: bytes, gfid: Gfid) -> Iatt | None:
        """Ask a brick to assign this gfid to the object at a name.

        Return None if the brick refuses because another object has the gfid, or if the entry was removed out of band.
        """
        asking = self.healing.call.with_xdata({"gfid-req": gfid})
        try:
            with self._noting_unusable(name, child):
                return (await self.healing.child(child).lookup(asking, Loc(parent=self.healing.gfid, name=name))).iatt
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.ENOENT):
                raise
        return None
