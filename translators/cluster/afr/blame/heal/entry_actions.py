"""The operations that heal one entry on one child: creating, moving, parking and removing objects.

An object that still exists elsewhere is moved. It is never removed and recreated, because a replica that missed entry
changes may be the only one with all of its data changes.
"""

import errno
import posixpath
import stat
from collections.abc import Collection, Sequence
from typing import Any

import attrs
from attrs import define, field, frozen

from volgraph.graph import Gfid, Iatt, Loc
from volgraph.graph.fops import Stamp, stamped
from volgraph.graph.healing import NameChange
from volgraph.graph.helpers import attributes_to_copy
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.translators.cluster.access import Access
from volgraph.translators.cluster.afr.mirror.changelog import CONTENTS, Kind, packed
from volgraph.translators.cluster.afr.mirror.heal.attributes import (
    SETID_BITS,
    creating_like,
)
from volgraph.translators.cluster.afr.mirror.heal.decisions import IS_MISSING, HealStep
from volgraph.translators.cluster.afr.mirror.journal import delete_entry_index
from volgraph.translators.cluster.afr.mirror.listing import PARKED_PREFIX, entries_of, list_all, parked_name
from volgraph.translators.cluster.afr.mirror.quorum import contents_of, naming_full_replica
from volgraph.translators.cluster.afr.mirror.scan import find_on, walk
from volgraph.translators.common.missed_changes import LACKED, PreImage, ours

from ..journal import forget, keeps_journal, merged_journal, pre_images_at, was_removed
from .batch import is_small_file
from .conflict_copies import rename_to_free_name, set_attributes
from .context import HealBlocked, HealContext
from .replica_count import arbiter_xattrs

GFID_DIGITS = 32


@frozen
class Verdict:
    """For the log: the replicas to which an object has lost its name, and by which rule."""

    winners: Collection[int]
    rule: str


@define(eq=False)
class EntryActions:
    """Performs entry operations in one directory. `sources` are the replicas that decide its entries."""

    healing: HealContext
    sources: frozenset[int]
    _lacking: set[tuple[int, Gfid]] = field(init=False, factory=set)
    """The files that `renamed_out_of_band` found missing on a child, until they are put there."""

    def at(self, name: bytes) -> Loc:
        return Loc(parent=self.healing.gfid, name=name)

    def log(self, step: HealStep, path: bytes, child: int, verdict: Verdict) -> None:
        """Log a step on one child. `path` is relative to this directory."""
        self.healing.afr.heal_log.record(step, self.at(path), [child], verdict.winners, verdict.rule)

    async def put(self, child: int, name: bytes, iatt: Iatt, holders: Sequence[int], out_of_band: bool = False) -> None:
        """Put an object at a free name. `out_of_band` means that the child has missed no change of that name.

        The cases, in order:

        1. The child is known to have it misplaced: it is moved from there.
        2. The child does not have it: it is created.
        3. The child has the directory elsewhere: HealBlocked is raised, since that location must be healed first.
        4. The child has the file elsewhere: this name is linked to it.
        """
        healing = self.healing
        stray = healing.misplaced.get((child, iatt.gfid))
        if stray is not None and await self._is_at(child, stray, iatt.gfid):
            await self._move(child, stray, name, iatt, holders)
            del healing.misplaced[child, iatt.gfid]  # only now, or re-adding it would count as progress in each pass
            return
        healing.misplaced.pop((child, iatt.gfid), None)
        # If all others have the file here, no heal of another directory can have created it since the check, unless a
        # client has just linked it there.
        is_lacking = (child, iatt.gfid) in self._lacking and len(holders) + 1 == len(healing.members)
        is_lacking = is_lacking and iatt.gfid not in healing.run.findings.empty_files
        self._lacking.discard((child, iatt.gfid))
        if is_lacking or not await healing.has(child, iatt.gfid):
            await self._create(child, name, iatt, holders, out_of_band)
        elif iatt.is_dir:
            healing.run.renames.disputed.add(iatt.gfid)
            raise HealBlocked(f"its other name on {healing.name(child)} must be healed first")
        else:
            await healing.child(child).link(healing.call, Loc(iatt.gfid), self.at(name))
        healing.afr.heal_log.record(HealStep.CREATE, self.at(name), [child], holders, IS_MISSING)

    async def _move(self, child: int, old: Loc, name: bytes, iatt: Iatt, holders: Sequence[int]) -> None:
        """Move an object to its proper name. Add a remark if that undoes a directory move on this replica."""
        healing, former = self.healing, _original_name(old.name) or old.name
        missed = await pre_images_at(healing.afr, healing.call, old.parent, former) if iatt.is_dir else {}
        try:
            await healing.child(child).rename(healing.call, old, self.at(name))
        except OSError as error:
            if error.errno == errno.EINVAL and iatt.is_dir:
                healing.run.renames.crossed.add(iatt.gfid)
                raise HealBlocked(f"on {healing.name(child)} it contains its own new parent") from error
            raise
        undoes_move = child not in missed and any(missed.get(holder, LACKED) != LACKED for holder in holders)
        if undoes_move or iatt.gfid in healing.run.renames.leaders:
            rule = "the replicas moved it in conflicting ways, and the source's location wins"
        else:
            rule = f"{healing.name(child)} has it at an outdated location"
        healing.afr.heal_log.record(HealStep.MOVE, self.at(name), [child], holders, rule, origin=old)
        if undoes_move:
            where = former.decode(errors="replace") if old.parent == healing.gfid else "another directory"
            healing.remark(name, f"the move to {where} on {healing.name(child)} was undone")
        elif child in healing.afr.replicas.resyncing and former != name:  # users may look for it under that name
            healing.remark(name, f"its name on {healing.name(child)} was {former.decode(errors='replace')}")

    def confirm_location(self, child: int, name: bytes, iatt: Iatt) -> None:
        """Record that the object is at its proper location, which an earlier pass may have considered wrong."""
        if self.healing.misplaced.get((child, iatt.gfid)) == self.at(name):
            del self.healing.misplaced[child, iatt.gfid]

    async def renamed_out_of_band(self, child: int, iatt: Iatt) -> bool:
        """Return whether the replica has this file only under another name, while the others have it only here.

        It was then renamed out of band.
        """
        if not iatt.is_file or iatt.nlink > 1 or (child, iatt.gfid) in self.healing.misplaced:
            return False
        if not (has := await self.healing.has(child, iatt.gfid)):
            self._lacking.add((child, iatt.gfid))
        return has

    async def _pre_images_for(self, witness: int, sink: int, iatt: Iatt, out_of_band: bool) -> dict[bytes, PreImage]:
        """Return the pre-images that accompany the blame for a new object.

        - A file is journaled as a heal target.
        - For a directory whose creation the sink did not miss, the journal says that the sink merely lacks its entries.
          Otherwise they would count as missed moves, and if the directory was moved out of the brick, they would become
          links to the moved files. One name is enough. It must not overwrite a change that the sink really missed.
        """
        healing = self.healing
        if iatt.is_dir and out_of_band:
            entries = await entries_of(healing.child(witness), healing.call, iatt.gfid)
            journal = await merged_journal(healing.afr, healing.call, iatt.gfid)
            names = [entry.name for entry in entries if journal.get(entry.name, {}).get(sink, LACKED) == LACKED]
            return dict.fromkeys(names[:1], LACKED)
        return {CONTENTS: ours(iatt.gfid)} if iatt.is_file else {}

    async def _create(self, sink: int, name: bytes, iatt: Iatt, holders: Sequence[int], out_of_band: bool) -> None:
        """Create an object on a sink.

        The holders blame the new copy first, so that its contents and attributes are healed next. A suspect replica
        that is being rebuilt receives those without blame. A file gets its set-id bits only together with its owner.
        """
        healing = self.healing
        if sink not in healing.afr.suspects.rebuilding:
            for witness in holders:
                pre_images = await self._pre_images_for(witness, sink, iatt, out_of_band)
                await healing.store(healing.keys.blame([sink], contents_of(iatt), pre_images), [witness], iatt.gfid)
        healing.afr.replicas.invalidate(iatt.gfid)
        asked: dict[str, Any] = {"gfid-req": iatt.gfid}
        if iatt.is_file:  # it starts empty, and must not be read like that if the other replicas go offline
            asked[healing.afr.replicas.keys.incomplete] = packed(Kind.DATA, 1)
            asked |= await arbiter_xattrs(healing, iatt.gfid, holders)
        making = stamped(creating_like(healing.afr, healing.call, iatt).with_xdata(asked), iatt.ctime_ns, Stamp.ALL)
        with naming_full_replica(healing.name(sink)):
            if iatt.is_dir:
                await healing.child(sink).mkdir(making, self.at(name), stat.S_IMODE(iatt.mode), 0)
            elif iatt.is_symlink:
                read = await healing.child(holders[0]).readlink(healing.call, Loc(iatt.gfid), 65536)
                await healing.child(sink).symlink(making, read.target, self.at(name), 0)
            else:
                await healing.child(sink).mknod(making, self.at(name), iatt.mode & ~SETID_BITS, iatt.rdev, 0)
                healing.run.findings.empty_files.setdefault(iatt.gfid, set()).add(sink)
        if not is_small_file(iatt):
            healing.run.findings.unfilled.setdefault(iatt.gfid, set()).add(sink)

    async def remove(
        self, child: int, name: bytes, iatt: Iatt, needed: bool, holders: Collection[int], verdict: Verdict
    ) -> None:
        """Remove a wrong object from a name, with everything below it. The `holders` all have it there.

        Only an object that no other replica has (see `HealContext.witnesses`) is deleted. Any other is moved to its
        proper location in a later step. Until then it keeps its name if that is in this directory and not `needed` for
        another object, and is parked otherwise.
        """
        node, call = self.healing.child(child), self.healing.call
        directories: list[Loc] = []
        paths = {self.healing.gfid: b""}
        gone = dict[bytes, bool]()
        """By path, whether the removal succeeded. A disk that cannot be written refuses it."""

        async def remove(place: Loc, iatt: Iatt) -> bool:
            """Unlink or set aside one object. Return True instead if it is a directory that has to be emptied."""
            await checkpoint()
            path = posixpath.join(paths[place.parent], place.name)
            if await self.healing.any_has(self.healing.witnesses(holders, self.sources), iatt.gfid):
                stays = place.parent == self.healing.gfid and not needed
                if step := await self.mark_misplaced(child, place, iatt, stays):
                    self.log(step, path, child, verdict)
                return False
            self.healing.misplaced.pop((child, iatt.gfid), None)
            paths[iatt.gfid] = path
            gone[path] = False
            if iatt.is_dir:
                directories.append(attrs.evolve(place, gfid=iatt.gfid))
            else:
                self.log(HealStep.REMOVE, path, child, verdict)
                await self.healing.child(child).unlink(call, place)
                gone[path] = True
            return iatt.is_dir

        try:
            if await remove(self.at(name), iatt):
                async for below in walk([node], call, iatt.gfid, needs_all=True):
                    below.entries = [
                        entry
                        for entry in below.entries
                        if entry.iatt is not None and await remove(Loc(parent=below.gfid, name=entry.name), entry.iatt)
                    ]
            for place in reversed(directories):
                await checkpoint()
                self.log(HealStep.REMOVE, paths[place.gfid], child, verdict)
                await self.healing.child(child).rmdir(call, place)
                gone[paths[place.gfid]] = True
                await forget(self.healing.afr, call, place.gfid, [child], self.sources - {child})
                if not self.healing.nonmembers:
                    for source in self.sources:
                        await delete_entry_index(self.healing.child(source), call, place.gfid)
        finally:
            self.healing.progress = self.healing.progress or any(gone.values())
            if needed:  # another object takes the name
                gone.pop(name, None)
            self.healing.removed += [NameChange(self.healing.name(child), path) for path in gone if gone[path]]

    async def park_shared_objects(self, child: int, loser: Iatt, winners: Collection[int]) -> None:
        """Park the objects in a losing directory that the `winners` have elsewhere, before it becomes a conflict copy.

        They belong at those other locations, and must not be discarded with the losing version.
        """
        healing = self.healing
        async for directory in walk([healing.child(child)], healing.call, loser.gfid):
            entries, directory.entries = directory.entries, []
            for entry in entries:
                await checkpoint()
                if entry.iatt is not None and await healing.any_has(winners, entry.iatt.gfid):
                    place = Loc(parent=directory.gfid, name=entry.name)
                    if step := await self.mark_misplaced(child, place, entry.iatt, stays=False):
                        healing.afr.heal_log.record(step, place, [child], winners, "the source has it elsewhere")
                else:
                    directory.entries.append(entry)

    async def merge(self, child: int, name: bytes, iatt: Iatt, wanted: Iatt) -> None:
        """Give a directory the gfid that it has on other replicas, after it was created on several independently.

        No fop changes a gfid, so its entries and its change journal are moved into a new directory.
        """
        healing, node, call = self.healing, self.healing.child(child), self.healing.call
        below = await list_all(node, call, iatt.gfid, needs_all=True)  # before anything is moved
        new = await self._parking_place(child, name, wanted.gfid)
        if not await self._is_at(child, new, wanted.gfid):  # otherwise a killed heal has created it
            making = call.with_xdata({"gfid-req": wanted.gfid})
            await healing.child(child).mkdir(making, new, stat.S_IMODE(iatt.mode), 0)
        old, created = [await Access.read(node, call, each.gfid) for each in (iatt, wanted)]
        if (old.principals, old.acls) != (created.principals, created.acls):
            access = attributes_to_copy(iatt, times=False)
            await set_attributes(healing, child, Loc(wanted.gfid), iatt, access, old.acls, created.acls)
        others = [other for other in range(len(healing.afr.replicas.keys.pending)) if other != child]
        missed = healing.keys.journal_entries(await merged_journal(healing.afr, call, iatt.gfid), others)
        # Without this blame, a file that was moved in here would be mistaken for one that was moved out. On GlusterFS
        # bricks, a file would count as replaced by the file of the same name in the other directory.
        if missed.entries or (below and not await keeps_journal(node, call)):
            await healing.store(healing.keys.blame(others, [Kind.ENTRY]) | missed, [child], wanted.gfid)
        for inside, _ in below:
            await healing.child(child).rename(
                call, Loc(parent=iatt.gfid, name=inside), Loc(parent=wanted.gfid, name=inside)
            )
        await node.rmdir(call, self.at(name))
        await node.rename(call, new, self.at(name))
        healing.misplaced.pop((child, wanted.gfid), None)
        await forget(healing.afr, call, iatt.gfid, others, [child])
        healing.remark(name, f"merged with the directory created on {healing.name(child)}")

    async def mark_misplaced(self, child: int, place: Loc, iatt: Iatt, stays: bool) -> HealStep | None:
        """Record the location of a misplaced object, which will be moved to its proper location later.

        1. A file with several links: this link is removed, and the others keep the file.
        2. If it `stays`, its location is only recorded.
        3. Otherwise it is parked under a hidden name in this directory.

        Return the step to log, if the entry has changed.
        """
        healing, node = self.healing, self.healing.child(child)
        if not iatt.is_dir and (await node.lookup(healing.call, Loc(iatt.gfid))).iatt.nlink > 1:
            await node.unlink(healing.call, place)
            healing.misplaced.pop((child, iatt.gfid), None)
            healing.progress = True
            return HealStep.REMOVE
        new_place = place if stays else await self._parking_place(child, place.name, iatt.gfid)
        if new_place != place:
            await healing.child(child).rename(healing.call, place, new_place)
        if healing.misplaced.get((child, iatt.gfid)) != new_place:
            healing.misplaced[child, iatt.gfid] = new_place
            healing.progress = True
        return HealStep.MOVE_AWAY if new_place != place else None

    async def _parking_place(self, child: int, name: bytes, gfid: Gfid) -> Loc:
        """Return a hidden name in this directory for parking an object.

        The replica is blamed first, so that the next heal looks here if the healer is killed.
        """
        healing, former = self.healing, _original_name(name) or name
        await healing.blame(
            Kind.ENTRY, (self.sources or frozenset(healing.members)) - {child}, [child], {former: LACKED}
        )
        return self.at(parked_name(former, gfid))

    async def unpark(self, child: int, name: bytes, iatt: Iatt) -> bytes:
        """Give a parked object a visible name if no other replica shows it. Return its resulting name.

        Three kinds of object stay parked, and are then removed:

        - an empty directory;
        - a file that this same heal has parked. Another replica had it until now, so a client has just removed it;
        - a file whose own journal shows that the volume has since removed it.
        """
        healing, others = self.healing, [other for other in self.healing.members if other != child]
        hidden = {other for other in others if self._has_parked(other, iatt.gfid)}
        is_leader = healing.run.renames.leaders.get(iatt.gfid) == child
        if not is_leader and await healing.any_has(set(others) - hidden, iatt.gfid):
            return name
        if iatt.is_dir:
            empty = not await entries_of(healing.child(child), healing.call, iatt.gfid)
        else:
            empty = self._has_parked(child, iatt.gfid) or await was_removed(healing.afr, child, iatt)
        if empty and not hidden and not is_leader:
            return name
        healing.misplaced.pop((child, iatt.gfid), None)
        new = await rename_to_free_name(healing, child, name, _original_name(name) or iatt.gfid.text.encode())
        self.log(HealStep.MOVE_HERE, new, child, Verdict((), "a heal had hidden it, and it has no other location"))
        return new

    def _has_parked(self, child: int, gfid: Gfid) -> bool:
        place = self.healing.misplaced.get((child, gfid))
        return place is not None and place.name.startswith(PARKED_PREFIX)

    async def _is_at(self, child: int, place: Loc, gfid: Gfid) -> bool:
        found = await find_on(self.healing.child(child), self.healing.call, place)
        return found is not None and found.iatt.gfid == gfid


def _original_name(name: bytes) -> bytes:
    """Return the name that an object had before it was parked, or `b""` if that is not known."""
    return name[len(PARKED_PREFIX) + GFID_DIGITS + 1 :] if name.startswith(PARKED_PREFIX) else b""
