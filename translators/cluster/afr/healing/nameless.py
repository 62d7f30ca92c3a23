"""Objects that a person put into a copy by hand: they have no gfid.

Each gets one when its directory is healed, and is an object like any other from then on. Objects at the same name on
several copies become one object. Whether their contents are equal is found out later, when that object is healed.

A copy that missed changes is blamed for the contents first. The heal then compares what that copy has, and keeps it
beside if it differs. But if it has exactly what stood there before the first missed change, nobody has written it: the
disk was restored from a backup that has no extended attributes.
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
    """Gives gfids to what was put into one directory. `found` is called with each object that has to be healed because
    of it."""

    healing: Healing
    judge: Judge
    found: Callable[[Gfid], None]
    changed: bool = field(init=False, default=False)
    damaged: dict[bytes, set[int]] = field(init=False, factory=dict)
    """By name, the children on which something damaged stands there."""
    unusable: dict[bytes, dict[int, int | None]] = field(init=False, factory=dict)
    """By name and child, the errno of an entry that the brick cannot use (see `UNUSABLE`)."""
    without_gfid: set[bytes] = field(init=False, factory=set)
    """The names at which an object got no gfid, because another child's entry is damaged or unusable."""

    async def at(self, name: bytes) -> dict[int, Iatt]:
        """What each child has at one name; objects without a gfid are left out. They get one when the whole directory
        is healed."""
        holding: dict[int, Iatt] = {}
        for child in self.healing.members:
            with suppress(FileNotFoundError), self._noting_unusable(name, child):
                place = Loc(parent=self.healing.gfid, name=name)
                iatt = await attributes_of(self.healing.child(child), self.healing.call, place)
                if iatt is not None:
                    holding[child] = iatt
        return holding

    async def names(self) -> dict[bytes, dict[int, Iatt]]:
        """By name, what each child has there. Objects without a gfid get one."""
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
                    continue  # a program on the disk itself has renamed or removed it since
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
        """Damaged: the disk cannot list the directory. The next pass goes on without this copy, if it may."""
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
        """Some editors rename the old file to `name~`, and write a new one. Give such a backup a gfid of its own: then
        the new file can get the old one, and is an edit like any other."""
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
        """Give gfids to the objects at one name that have none. `kinds` are their types by child; `holding` is what the
        other children have there.

        1. The copies that are up to date have one object there: an object of the same type becomes a copy of it.
        2. They have none, or several: the nameless objects of one type become one new object.
        3. An object of another type becomes a new object of its own.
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
            if iatt is None:  # the copy has that object at another name: a person has moved or copied it
                iatt = await self._give(child, name, self._new_gfid())
            if iatt is not None:
                holding[child] = iatt
                self.changed = self.healing.progress = True
                self.healing.look_into(iatt.gfid)
                self.found(iatt.gfid)

    async def _stood_before(self, name: bytes, child: int, gfid: Gfid) -> list[Stood]:
        """The files that this copy had here before it missed a change: the one that the volume has replaced since, and
        the earlier state of the present one."""
        contents = await missed_by_copies(self.healing.afr, self.healing.call, gfid)
        found = [record.get(child) for record in (self.judge.missed.get(name, {}), contents.get(b"", {}))]
        return [stood for stood in found if stood is not None and stood.size >= 0]

    async def _is_one_of(self, child: int, iatt: Iatt, files: Sequence[Stood]) -> bool:
        """Has the copy one of these files, but for the gfid?"""
        for stood in files:
            if await self.healing.afr.clocks.is_still(child, iatt, attrs.evolve(stood, gfid=iatt.gfid)):
                return True
        return False

    async def _is_blamed(self, child: int, gfid: Gfid) -> bool:
        """Is this copy blamed for the contents of the object that stood there before? Then a heal would overwrite what
        a person has put in its place."""
        healing = self.healing
        copies = copies_of(healing.afr.copies.keys, await look(healing.afr, healing.call, Loc(gfid)))
        return any(copy.record.pending[child][Kind.DATA] for copy in copies.values())

    def _new_gfid(self) -> Gfid:
        return self.healing.afr.seams.new_gfid()

    async def _give(self, child: int, name: bytes, gfid: Gfid) -> Iatt | None:
        """Have a brick give this gfid to what stands at a name. None: the brick refuses, as another object there has
        it; or a program on the disk itself has taken the name away."""
        asking = self.healing.call.with_xdata({"gfid-req": gfid})
        try:
            with self._noting_unusable(name, child):
                return (await self.healing.child(child).lookup(asking, Loc(parent=self.healing.gfid, name=name))).iatt
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.ENOENT):
                raise
        return None
