"""Disk membership: identify each child by an id, so that an empty mount point counts as offline and gets no files.

The root of each child carries a disk id. The root of the namespace has the disk list, which maps ids to child names.
The two are compared whenever a member comes up:

| the child's root | the disk list | the child |
|---|---|---|
| has an id | has the id | is active, even if it was renamed |
| has an id and an old generation number | has the id | is quarantined until the operator accepts it |
| has an id, and is one replica of a mirror | has the id under another name | is quarantined until accepted |
| has the id of another child | expects a disk under its name | is quarantined; if accepted, it keeps its files |
| has no id, but one of its replicas has | has that id | inherits the id (see `inherit_id`) |
| has an id from another unify in the spec | has the name | is quarantined and cannot be accepted: disks are swapped |
| has no id, or an unknown one | has the name | is quarantined until accepted: not mounted, or replaced |
| has no id, or an unknown one | lacks the name | is new, and gets an id |

A volume without a disk list gets one as soon as all children are up. Until then every child is active.
"""

import errno
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

import attrs
from attrs import define, frozen

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Loc,
    LookedUp,
    Outcome,
    State,
    Translator,
    Xdata,
    children_first,
    fan_out,
)
from volgraph.graph.helpers import NO_FILES, entries_of
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.replies import DIRECTORY
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.status import SPEC, Remedy, refusal
from volgraph.graph.status.diagnosis import retried
from volgraph.graph.transparency import look_through
from volgraph.translators.common.cluster import first_error, synced
from volgraph.translators.common.disk_list import Disk, decoded, encoded
from volgraph.translators.storage.changelog import AFR_PREFIX, ID_BYTES, ID_SUFFIX

from . import problems
from .access import adopt_root, blank_disks, share_root
from .backlog import is_at
from .generation import Generations, find_older, number_on_disk, start_generation_ahead, write_generation
from .intents import membership_locked, recover_journal
from .members import SHORT_ID, Members
from .mirrors import mirrors_in
from .ondisk import HIDDEN, RESERVED, InternalKeys, is_empty
from .problems import Cause, Quarantine

log = get_logger("unify")


# --- lost namespace ---------------------------------------------------------------------------------------------------
# Reject an empty namespace over children that have files: the namespace was lost, or never built.
#
# If an empty namespace were served, all files would appear deleted. It is rebuilt only at the operator's request, as no
# child can tell whether a file's entry was lost with the namespace or removed by a client.


async def refuse_lost_namespace(members: Members) -> None:
    """Raise EIO if the namespace is lost.

    The check is repeated on every call until the namespace has an entry, or all children are up and empty. Until then,
    a child that is down may have files.
    """
    if members.namespace_trusted:
        return
    call, down = members.own_call(), members.children_offline
    if await is_empty(members.namespace, call):
        for child in members.children:
            if child in down or not await _has_files(members, child):
                continue
            if await is_empty(members.namespace, call):  # another client may have created the first entry meanwhile
                raise problems.as_error(errno.EIO, problems.lost_namespace(members.name, child.name))
        if down:
            return
    members.namespace_trusted = True


async def _has_files(members: Members, child: Translator) -> bool:
    """Return whether a child's root has entries, apart from mount points and subvolumes, which are never adopted."""
    call = members.own_call()
    if await is_empty(child, call):
        return False
    for entry in await entries_of(child, call, ROOT_GFID):
        if entry.name not in NO_FILES:
            (found,) = await fan_out((child,), Translator.lookup, call, Loc(parent=ROOT_GFID, name=entry.name))
            if found.errno != errno.EXDEV:
                return True
    return False


# --- replicas used as plain disks -------------------------------------------------------------------------------------
# Reject children that are replicas of a mirror: two replicas as two disks, or one replica in place of its mirror.
#
# A single replica may be stale, and there is no mirror to detect it. Two replicas have the same files under the same
# gfids. A unify would treat every file as a duplicate and empty one of the disks, and if one replica had missed
# changes, it might keep the stale data.


async def sibling_replicas(members: Members, new: Collection[str]) -> dict[str, str]:
    """Map each new, non-empty child that is a replica of the same mirror as another child to that other child.

    Raise the error of a root that cannot be read, if that leaves the answer open.
    """
    up = sorted((child for child in members.children if child.state is State.UP), key=lambda child: child.name in new)
    outcomes = await fan_out(up, Translator.lookup, members.own_call({"list-xattr": 1}), ROOT_LOC)
    copy_of, found = dict[bytes, str](), dict[str, str]()
    for outcome in outcomes:
        child, ids = outcome.child, _ids_in_mirrors(outcome.reply.xdata if outcome.ok else None)
        if outcome.error is not None and child.name in new:
            raise outcome.error
        if not ids or await is_empty(child, members.own_call()):
            continue
        other = next((copy_of[own] for own, *_ in ids if own in copy_of), None)
        if other is not None and child.name in new:
            found[child.name] = other
        elif child.name in new and (error := first_error(outcomes)) is not None:
            raise error
        else:
            copy_of |= {id: child.name for _, *everyone in ids for id in everyone}
    return found


async def is_single_replica(members: Members, child: Translator) -> bool:
    """Return whether the child is one replica of a mirror that has others. A mirror itself exposes no replica ids."""
    reply = await child.lookup(members.own_call({"list-xattr": 1}), ROOT_LOC)
    return any(sum(map(any, everyone)) > 1 for _, *everyone in _ids_in_mirrors(reply.xdata))


def _ids_in_mirrors(xattrs: Xdata | None) -> list[list[bytes]]:
    """Return one list for each mirror of which this root is a replica: its own id, then the ids of all replicas."""
    found = (xattrs or {}).items()
    values = [bytes(value) for key, value in found if key.startswith(AFR_PREFIX) and key.endswith(ID_SUFFIX)]
    lists = [[value[at : at + ID_BYTES] for at in range(0, len(value), ID_BYTES)] for value in values]
    return [ids for ids in lists if ids and any(ids[0]) and ids[0] in ids[1:]]


# --- disks replaced by a mirror ---------------------------------------------------------------------------------------
# Keep the id of a disk that the spec replaces with a mirror of that disk and an empty one.
#
# The mirror inherits the id of the disk. As a new child it would get a new id, and the unify would report the disk as
# missing forever, although all its files are there.


ID_FOPS = ("lookup", "setxattr")
"""The fops that read and write a disk id."""


async def inherit_id(members: Members, child: Translator, missed: Collection[str]) -> bool:
    """If `child`, which has no id, is a mirror with a `missed` id on one replica, give it that id and return True."""
    mirror = look_through(child, ID_FOPS)
    if mirror not in mirrors_in(child):
        return False
    keys = members.keys.disk_id, members.keys.generation
    up = [copy for copy in mirror.children if copy.state is State.UP]
    outcomes = await fan_out(up, Translator.lookup, members.own_call(dict.fromkeys(keys, 0)), ROOT_LOC)
    roots = [each.reply.xdata or {} for each in outcomes if each.ok]
    with_id = [root for root in roots if bytes(root.get(keys[0]) or b"").hex() in missed]
    if len(with_id) == 1:
        with best_effort(log):
            values = {key: bytes(with_id[0][key]) for key in keys if with_id[0].get(key)}
            await child.setxattr(members.own_call(), ROOT_LOC, values)
            members.decisions.child(child.name, "has inherited a disk id", "it is a mirror of that disk")
            return True
    return False


# --- the disk list ----------------------------------------------------------------------------------------------------


@define
class IdComparison:
    """The result of comparing the ids of the children that are up with the disk list."""

    quarantined: dict[str, Quarantine]
    """The reason for each quarantine, by child name."""
    renamed: dict[str, str]
    """The new child name of each renamed disk, by id."""
    new: list[str]
    """Children that need an id."""


@frozen
class Roots:
    """The membership data read from the members' roots. Children are keyed by name."""

    known: list[Disk] | None
    """The disk list of the namespace."""
    generations: Generations
    found: dict[str, str]
    """The id of each child that is up; "" if it has none."""
    numbers: dict[str, int]
    """The generation number of each child in `found`."""
    unreadable: dict[str, Quarantine]
    """The children whose root could not be read."""

    @property
    def is_namespace_older(self) -> bool:
        ids = {disk.id for disk in self.known or ()}
        ours = [name for name, id in self.found.items() if id and (self.known is None or id in ids)]
        return any(self.numbers[name] > self.generations.own for name in ours)

    @property
    def is_rebuilt(self) -> bool:
        """Whether the namespace replaces one that the disks have been used with."""
        return self.is_namespace_older or (self.known is None and any(self.found.values()))

    @property
    def older_disks(self) -> list[str]:
        ids = {disk.id for disk in self.known or ()}
        return [name for name, id in self.found.items() if id in ids and self.numbers[name] < self.generations.of(id)]


def compare_ids(known: Sequence[Disk], found: Mapping[str, str]) -> IdComparison:
    """Compare the disk list with `found`, which maps each child that is up to the id on its root, or to ""."""
    names = {disk.id: disk.name for disk in known}
    comparison = IdComparison({}, {}, [])
    at: dict[str, str] = {}
    # A cloned disk has the same id as the original. The child with the recorded name wins.
    for name, id in sorted(found.items(), key=lambda item: names.get(item[1]) != item[0]):
        if not id or id not in names:
            continue
        if id in at:
            is_awaited = any(disk.name == name and disk.id and disk.id not in found.values() for disk in known)
            comparison.quarantined[name] = Quarantine(Cause.CLONED if is_awaited else Cause.SAME_DISK, at[id])
            continue
        at[id] = name
        if names[id] != name:
            comparison.renamed[id] = name
    taken = {disk.name for disk in known if disk.id and disk.id not in at}
    for name, id in found.items():
        if id and id in names:
            continue
        if name in taken:
            comparison.quarantined[name] = Quarantine(Cause.REPLACED if id else Cause.BLANK)
        else:
            comparison.new.append(name)
    return comparison


async def identify_children(members: Members) -> None:
    """Determine which children are active. Raise EIO if the namespace is outdated.

    A child whose root cannot be read is quarantined until it can be.
    """
    roots = await _with_inherited_ids(members, await _read(members))
    known, comparison = roots.known, compare_ids(roots.known or (), roots.found)
    if comparison.new or comparison.renamed or roots.is_namespace_older:
        async with membership_locked(members):
            roots = await _read(members)  # another client may have changed the list or the generation number
            await _refuse_older_namespace(members, roots)
            known, comparison = await _update_disk_list(members, roots)
    reasons = dict.fromkeys(roots.older_disks, Quarantine(Cause.ROLLED_BACK))
    reasons |= {
        name: await _refine_quarantine(members, name, quarantine) for name, quarantine in comparison.quarantined.items()
    }
    members.set_quarantined(reasons | roots.unreadable)
    members.disks = {disk.name: disk.id for disk in known or ()}
    _note_drained(members, known or ())
    members.all_identified = not roots.unreadable


async def _refine_quarantine(members: Members, name: str, quarantine: Quarantine) -> Quarantine:
    """Turn `BLANK` into `OTHER_POOL` if the child's disk has an id from another unify in the spec."""
    if quarantine.cause is not Cause.BLANK:
        return quarantine
    unify, child = members.unify, members.by_name[name]
    top = unify
    while top.parents:
        top = top.parents[0]
    others = [node for node in children_first(top) if type(node) is type(unify) and child not in children_first(node)]
    keys = {InternalKeys(node.name).disk_id: node.name for node in others if node not in children_first(child)}
    if not keys:
        return quarantine
    (root,) = await fan_out((child,), Translator.lookup, members.own_call(dict.fromkeys(keys, 0)), ROOT_LOC)
    if not root.ok:
        return Quarantine(Cause.UNREADABLE, str(root.error))
    reported = root.reply.xdata or {}
    return next((Quarantine(Cause.OTHER_POOL, other) for key, other in keys.items() if reported.get(key)), quarantine)


async def _with_inherited_ids(members: Members, roots: Roots) -> Roots:
    """Give each mirror that has replaced a disk the id of that disk. Return the updated roots."""
    for name in [name for name, id in roots.found.items() if not id]:
        offline = [disk for disk in roots.known or () if disk.id and disk.id not in roots.found.values()]
        missed = [disk.id for disk in offline if disk.name == name or disk.name not in members.by_name]
        if missed and await inherit_id(members, members.by_name[name], missed):
            roots = await _read(members)
    return roots


async def _refuse_older_namespace(members: Members, roots: Roots) -> None:
    """Raise EIO if the namespace is older than a disk.

    An outdated namespace would hide new files, undo renames, and remove files for backlog entries that were already
    replayed. An empty namespace is not rejected here, so that `adopt` can rebuild it.
    """
    if roots.is_namespace_older and not await is_empty(members.namespace, members.own_call()):
        raise problems.as_error(errno.EIO, problems.older_namespace(members.name))


def _note_drained(members: Members, known: Collection[Disk]) -> None:
    for disk in known:
        if (disk.draining, disk.emptied) == (disk.name in members.draining, disk.name in members.emptied):
            continue
        if disk.emptied:
            members.decisions.child(disk.name, "is drained", "all its files have been migrated")
        elif disk.draining:
            members.decisions.child(disk.name, "gets no new files", "its drain is unfinished")
        else:
            members.decisions.child(disk.name, "gets new files again", "its drain was cancelled")
    members.draining = {disk.name for disk in known if disk.draining}
    members.emptied = {disk.name for disk in known if disk.emptied}


def _wrong_disk(name: str, quarantine: Quarantine) -> OSError:
    """Return the error that refuses to use a child's disk."""
    problem = quarantine.problem(name)
    return problems.as_error(errno.EINVAL, attrs.evolve(problem, message=f"cannot use {name}: {problem.message}"))


async def require_usable_namespace(members: Members) -> None:
    """Raise the error with which `accept` would refuse any disk. This writes nothing."""
    if members.namespace.state is not State.UP:
        fact = f"{members.name} cannot accept a disk while its namespace {members.namespace.name} is offline"
        raise refusal(errno.ENOTCONN, fact, Remedy.run("for the next step", "status"))
    await _refuse_older_namespace(members, await _read(members))


async def accept(members: Members, name: str) -> None:
    """Use the disk that is now at child `name`, at the operator's request. The previous disk's files are lost."""
    async with membership_locked(members):
        roots = await _read(members)
        known, found = roots.known or (), roots.found
        if name in roots.unreadable:
            raise refusal(errno.ENOTCONN, f"cannot use {name}: {roots.unreadable[name].problem(name).message}")
        if name not in found:
            raise members.offline_error([members.by_name[name]])
        is_copy = False
        if (quarantine := compare_ids(known, found).quarantined.get(name)) is not None:
            quarantine = await _refine_quarantine(members, name, quarantine)
            is_copy = quarantine.cause is Cause.CLONED
            if is_copy and await _share_storage(members, name, quarantine.detail):
                quarantine = Quarantine(Cause.SAME_DISK, quarantine.detail)
            if quarantine.cause in (Cause.SAME_DISK, Cause.OTHER_POOL, Cause.UNREADABLE):
                raise _wrong_disk(name, quarantine)
        await _refuse_older_namespace(members, roots)
        if compare_ids(known, found).renamed.get(found[name]) == name:  # one replica of a mirror
            await note_lost(members)
            await _write(members, [attrs.evolve(each, name=name) if each.id == found[name] else each for each in known])
        if name in roots.older_disks and not is_copy:
            await note_lost(members)
            await _catch_up(members, name, roots.generations)
        elif is_copy or found[name] not in [disk.id for disk in known if disk.id]:
            await _accept_as_new(members, roots, name)
    members.decisions.child(name, "is accepted with its current disk", "requested by the operator")
    members.epoch += 1


async def _accept_as_new(members: Members, roots: Roots, name: str) -> None:
    """Give a child's disk a new id, and list it in place of the disk that had this name."""
    known = roots.known or ()
    if other := (await sibling_replicas(members, [name])).get(name):
        raise _wrong_disk(name, Quarantine(Cause.SAME_MIRROR, other))
    if any(disk.name == name and disk.id for disk in known):
        await note_lost(members)
    if roots.numbers[name]:
        await _catch_up(members, name, roots.generations)
    id = await _assign_id(members, name)
    await _admit(members, [Disk(id, name)], is_new_pool=False)
    await _write(members, [*(disk for disk in known if disk.name != name), Disk(id, name)])


async def _share_storage(members: Members, one: str, other: str) -> bool:
    """Return whether two children are the same directory rather than clones: write to one, read the other."""
    key, token = members.keys.probe, bytes.fromhex(members.new_id())
    await members.by_name[one].setxattr(members.own_call(), ROOT_LOC, {key: token})
    try:
        root = await members.by_name[other].lookup(members.own_call({key: 0}), ROOT_LOC)
    finally:
        await members.by_name[one].removexattr(members.own_call(), ROOT_LOC, key)
    return (root.xdata or {}).get(key) == token


async def require_its_disk(members: Members, name: str, disk: Translator) -> None:
    """Raise EINVAL unless `disk`, a node outside the unify, has the id of child `name` and is not rolled back."""
    asking = members.own_call(dict.fromkeys((members.keys.disk_id, members.keys.generation), 0))
    (root,) = await fan_out((disk,), Translator.lookup, asking, ROOT_LOC)
    id, generations = _id_of(members, root), Generations.read(members, await _on_namespace(members))
    is_known = bool(id) and id == members.disks.get(name)
    if not is_known or number_on_disk(members, root.reply.xdata) < generations.of(id):
        problem = Quarantine(Cause.ROLLED_BACK if is_known else Cause.REPLACED).problem(name)
        raise refusal(errno.EINVAL, f"cannot drain {name}: {problem.message}", problems.mount(name))


async def set_draining(members: Members, name: str, draining: bool, emptied: bool = False) -> None:
    """Store a disk's drain state. All clients pick it up within seconds. Raise EINVAL if the disk has no id."""
    async with membership_locked(members):
        known = await _list(members)
        if name not in {disk.name for disk in known or () if disk.id}:
            raise refusal(
                errno.EINVAL, f"{name} has no disk id yet", Remedy("open the volume once with all disks online")
            )
        new = [
            attrs.evolve(disk, draining=draining, emptied=emptied) if disk.name == name else disk
            for disk in known or ()
        ]
        await _write(members, new)
    _note_drained(members, new)


async def known_names(members: Members) -> list[str]:
    """Return the names of all disks in the list, including those that are no longer in the spec."""
    return [disk.name for disk in await _list(members) or () if disk.id]


async def forget(members: Members, name: str) -> None:
    """Remove a disk from the list. Raise EBUSY if it is active.

    If the disk returns, it is treated as new but keeps its id, so its files become readable again.
    """
    if any(child.name == name for child in members.children_up):
        drain = problems.run("to take it out, first move its files", "drain", after=name)
        remedy = Remedy(f"remove {name} from {SPEC}") if name in members.emptied else drain
        raise refusal(errno.EBUSY, f"cannot forget {name}: it is online", remedy)
    async with membership_locked(members):
        known = await _list(members) or ()
        if Disk(members.disks.get(name, ""), name, draining=True, emptied=True) not in known:
            await note_lost(members)
        await _write(members, [disk for disk in known if disk.name != name])
    members.decisions.child(name, "is removed from the disk list", "requested by the operator")
    members.epoch += 1


async def read_draining(members: Members) -> None:
    """Reload the drain state, as another client may have started a drain."""
    _note_drained(members, await _list(members) or ())


async def _list(members: Members) -> list[Disk] | None:
    return decoded((await _on_namespace(members)).get(members.keys.disk_list))


async def _on_namespace(members: Members) -> Xdata:
    asking = members.own_call(dict.fromkeys(members.keys.of_namespace, 0))
    found = (await members.namespace.lookup(asking, ROOT_LOC)).xdata or {}
    members.may_have_lost = bool(found.get(members.keys.lost)) or members.is_loss_unrecorded
    members.has_too_few_copies = bool(found.get(members.keys.few))
    members.may_have_duplicates = bool(found.get(members.keys.duplicates))
    adoption = bytes(found.get(members.keys.adoption) or b"").decode(errors="replace").split()
    members.adoption_unfinished, members.unadopted = bool(adoption), frozenset(adoption[1:])
    return found


async def read_flags(members: Members) -> None:
    """Reload the flags that `status` reports, as another client may have changed them."""
    await _on_namespace(members)


async def note_adoption(members: Members, disks: Collection[str] = ()) -> None:
    """Record durably that an adoption is unfinished. `disks` are the ids of the disks that have joined with files."""
    members.adoption_unfinished = True
    members.unadopted |= {id[:SHORT_ID] for id in disks if id}
    value = " ".join(["1", *sorted(members.unadopted)]).encode()
    await members.namespace.setxattr(members.own_call(), ROOT_LOC, {members.keys.adoption: value})
    await synced(members.namespace)


async def clear_adoption(members: Members, checked: Collection[str]) -> None:
    """Clear the flag set by `note_adoption`, unless it has gained a disk that is not among the `checked` ones."""
    async with membership_locked(members):
        await read_flags(members)
        if members.unadopted.issubset(checked):
            await _set_flag(members, members.keys.adoption, members.adoption_unfinished, False)
            members.adoption_unfinished, members.unadopted = False, frozenset()


async def note_lost(members: Members) -> None:
    """Record that files may be lost. Every later process reports this until a heal finds all files."""
    is_recorded = members.may_have_lost and not members.is_loss_unrecorded
    members.may_have_lost, members.is_loss_unrecorded = True, not is_recorded
    await _set_flag(members, members.keys.lost, is_recorded, True)
    members.is_loss_unrecorded = False


async def clear_lost(members: Members) -> None:
    """Clear the flag set by `note_lost`, after a heal has found all files."""
    await _set_flag(members, members.keys.lost, members.may_have_lost and not members.is_loss_unrecorded, False)
    members.may_have_lost = members.is_loss_unrecorded = False


async def note_too_few_copies(members: Members, are_too_few: bool) -> None:
    """Record whether some files have fewer replicas than their pattern requires, for later processes to report."""
    members.has_too_few_copies = await _set_flag(members, members.keys.few, members.has_too_few_copies, are_too_few)


async def note_duplicates(members: Members, are_there: bool) -> None:
    """Record whether two children have different versions of some file, for later processes to report."""
    members.may_have_duplicates = await _set_flag(
        members, members.keys.duplicates, members.may_have_duplicates, are_there
    )


async def _set_flag(members: Members, key: str, before: bool, now: bool) -> bool:
    """Set or clear a flag on the root of the namespace. Return `now`."""
    if now and not before:
        await members.namespace.setxattr(members.own_call(), ROOT_LOC, {key: b"1"})
    elif before and not now:
        await members.namespace.removexattr(members.own_call(), ROOT_LOC, key)
    return now


# --- reading and writing disk ids -------------------------------------------------------------------------------------


async def _read(members: Members) -> Roots:
    """Read the members' roots.

    The namespace is read first: the generation number it records for a disk is a lower bound for every later read of
    that disk.
    """
    reported = await _on_namespace(members)
    up = [child for child in members.children if child.state is State.UP]
    asking = members.own_call(dict.fromkeys((members.keys.disk_id, members.keys.generation, members.keys.disk_list), 0))
    outcomes = await fan_out(up, Translator.lookup, asking, ROOT_LOC)
    await _refuse_swapped(members, reported, outcomes)
    return Roots(
        decoded(reported.get(members.keys.disk_list)),
        Generations.read(members, reported),
        {each.child.name: _id_of(members, each) for each in outcomes if each.ok},
        {each.child.name: number_on_disk(members, each.reply.xdata) for each in outcomes if each.ok},
        {each.child.name: Quarantine(Cause.UNREADABLE, str(each.error)) for each in outcomes if not each.ok},
    )


async def _refuse_swapped(members: Members, namespace: Xdata, children: Sequence[Outcome[LookedUp]]) -> None:
    """Raise EIO if a child is on the namespace's disk. The empty namespace entries would be mistaken for the files."""
    key = members.keys.disk_list
    if namespace.get(key):
        return
    for each in children:
        is_namespace = each.ok and (each.reply.xdata or {}).get(key) and not _id_of(members, each)
        if is_namespace and not await is_empty(each.child, members.own_call()):
            raise problems.as_error(
                errno.EIO, problems.swapped_namespace(members.name, each.child.name, members.namespace.name)
            )


def _id_of(members: Members, outcome: Outcome[LookedUp]) -> str:
    raw = (outcome.reply.xdata or {}).get(members.keys.disk_id)
    return bytes(raw).hex() if isinstance(raw, (bytes, bytearray, memoryview)) else ""


async def _update_disk_list(members: Members, roots: Roots) -> tuple[list[Disk], IdComparison]:
    """Update the disk list, and assign ids to new children.

    The id is written to the child before the list is updated: a child whose id is not in the list is treated as new
    again. A child that cannot store an id, such as a read-only one, is active without one.
    """
    known, found, generations = roots.known, roots.found, roots.generations
    is_new_pool, listed = known is None, known or ()
    comparison = compare_ids(listed, found)
    if is_new_pool and len(found) < len(members.children):
        return [], IdComparison({}, {}, [])
    has_siblings = await _quarantine_replicas(members, listed, comparison)
    if is_new_pool and has_siblings:  # an id on one of them would make the mirror's replicas differ
        return [], comparison
    unmounted = await _quarantine_blank(members, roots, comparison)
    if roots.is_rebuilt:
        generations = await _restart_generations(members, roots, comparison.quarantined)
    disks = [attrs.evolve(disk, name=comparison.renamed.get(disk.id, disk.name)) for disk in listed if disk.id]
    disks += [Disk("", name) for name in unmounted]
    for name in comparison.new:
        if name not in comparison.quarantined:
            with best_effort(log):
                is_current = generations.of(found[name]) <= roots.numbers[name] <= generations.own
                if not roots.is_rebuilt and not is_current:
                    await _catch_up(members, name, generations)
                if found[name]:  # another client may have only just written it
                    await synced(members.by_name[name])
                disks.append(Disk(found[name] or await _assign_id(members, name), name))
    if disks != known:
        with best_effort(log):
            await _admit(members, [disk for disk in disks if disk.id and disk.name in comparison.new], is_new_pool)
            await _write(members, disks)
            _log_listed(members, disks, comparison)
    return disks, comparison


def _log_listed(members: Members, disks: Sequence[Disk], comparison: IdComparison) -> None:
    for disk in disks:
        if disk.id in comparison.renamed:
            members.decisions.child(disk.name, "is renamed in the disk list", "its disk was listed under another name")
        elif disk.id and disk.name in comparison.new:
            members.decisions.child(disk.name, "has joined", "the disk list had neither its id nor a disk of its name")


async def _quarantine_replicas(members: Members, known: Sequence[Disk], comparison: IdComparison) -> bool:
    """Quarantine the renamed and new children that are replicas of a mirror. Return whether two share a mirror."""
    for disk in known:
        name = comparison.renamed.get(disk.id)
        if name is not None and await is_single_replica(members, members.by_name[name]):
            comparison.quarantined[name] = Quarantine(Cause.SINGLE_REPLICA, disk.name)
            del comparison.renamed[disk.id]
    siblings = await sibling_replicas(members, comparison.new) if comparison.new else {}
    comparison.quarantined |= {name: Quarantine(Cause.SAME_MIRROR, other) for name, other in siblings.items()}
    return bool(siblings)


async def _quarantine_blank(members: Members, roots: Roots, comparison: IdComparison) -> list[str]:
    """Quarantine the new children that are waiting for a disk. Return those that are taken to be unmounted."""
    known, found = roots.known, roots.found
    awaited = {disk.name for disk in known or () if disk.id and disk.id not in found.values()} - members.by_name.keys()
    for name in comparison.new:  # a mirror that is to inherit a disk's id must not get a new one
        replicas = look_through(members.by_name[name], ID_FOPS).children
        if not found[name] and any(replica.name in awaited for replica in replicas):
            comparison.quarantined.setdefault(name, Quarantine(Cause.BLANK))
    unmounted = await _unmounted(members, comparison.new, known, found)
    comparison.quarantined.update(dict.fromkeys(unmounted, Quarantine(Cause.BLANK)))
    return unmounted


async def _restart_generations(members: Members, roots: Roots, quarantined: Collection[str]) -> Generations:
    """Note which disks may be outdated, and start a rebuilt namespace at a generation ahead of all disks."""
    used = [members.by_name[name] for name, id in roots.found.items() if id and name not in quarantined]
    find_older(members, {child: roots.numbers[child.name] for child in used})
    with best_effort(log):
        return await start_generation_ahead(members, max(roots.generations.own, *roots.numbers.values()), used)
    return roots.generations


async def _admit(members: Members, disks: Sequence[Disk], is_new_pool: bool) -> None:
    """Flag the new disks that need an adoption, and align the roots of the namespace and the empty ones.

    This precedes the update of the disk list, so it is repeated after a crash.
    """
    children = {disk.id: members.by_name[disk.name] for disk in disks}
    if filled := [id for id, child in children.items() if await _has_orphans(members, child)]:
        await note_adoption(members, filled)
    blank = await blank_disks(members, children.values())
    if not is_new_pool:
        await share_root(members, blank)
    elif not filled and len(blank) < len(children) and await is_empty(members.namespace, members.own_call()):
        with suppress(PermissionError):  # the root of the namespace belongs to another user
            await adopt_root(members, blank)


async def _has_orphans(members: Members, child: Translator) -> bool:
    """Return whether the child's root has, or may have, an entry that the namespace lacks."""

    async def search() -> bool:
        for entry in await entries_of(child, members.own_call(), ROOT_GFID, attributes=True):
            await checkpoint()
            if entry.name in NO_FILES | RESERVED:
                continue
            if entry.iatt is None or not await is_at(members, members.namespace, entry.iatt.gfid, Loc(entry.iatt.gfid)):
                return True
        return False

    try:
        return await retried(search)
    except OSError as error:  # the next heal clears the flag if there is nothing to adopt
        log_ignored(log, error)
        return True


async def _unmounted(
    members: Members, new: Collection[str], known: Sequence[Disk] | None, found: Mapping[str, str]
) -> list[str]:
    """Return the new children that are empty although they should not be, and so are taken to be unmounted.

    With a disk list, these are the ones whose disk the list expects. Without a list, an empty child is suspect if the
    namespace has a directory (every child should have it) or a file that no child has. It is also suspect if another
    child has an id and files: then the list was lost with the namespace, and a rebuilt namespace would lack the names
    on the missing disk.
    """
    call = members.own_call()
    names = {
        child.name: {entry.name for entry in await entries_of(child, call, ROOT_GFID)} - NO_FILES
        for child in members.children
        if child.name in new
    }
    empty = [name for name, there in names.items() if not there]
    if known is not None:
        return [name for name in empty if Disk("", name) in known]
    if any(found[name] and there for name, there in names.items()):
        return [name for name in empty if not found[name]]
    listed = await entries_of(members.namespace, call, ROOT_GFID)
    entries = {entry.name: entry.kind for entry in listed if entry.name not in NO_FILES | HIDDEN}
    lost = entries.keys() - set[bytes]().union(*names.values())
    return empty if lost or DIRECTORY in entries.values() else []


async def _catch_up(members: Members, name: str, generations: Generations) -> None:
    """Set the disk's generation number to that of the namespace, so that it is neither older nor newer."""
    if not await write_generation(members, [members.by_name[name]], generations.own):
        raise refusal(
            errno.EROFS, f"cannot write to {name}", Remedy("make its disk writable, and free some space on it")
        )


async def _assign_id(members: Members, name: str) -> str:
    child = next(child for child in members.children if child.name == name)
    id = members.new_id()
    await child.setxattr(members.own_call(), ROOT_LOC, {members.keys.disk_id: bytes.fromhex(id)})
    await synced(child)  # a listed disk that lost its id in a power cut would be quarantined
    return id


async def _write(members: Members, disks: Collection[Disk]) -> None:
    await members.namespace.setxattr(members.own_call(), ROOT_LOC, {members.keys.disk_list: encoded(disks)})


# --- verifying the members --------------------------------------------------------------------------------------------
# Verify the members before entries are read or changed: is the namespace the right one, and which children are active?
#
# This runs once after each time that a member comes up, as a disk can be swapped only while its member is down.


async def verify_members(members: Members) -> None:
    """Verify the members if necessary. Concurrent callers share one run. Raise EIO if the namespace is lost."""
    if members.is_verified:
        return
    while True:
        if members.verification is None or members.verification.settled:
            members.verification = members.tasks.start(_verify(members))
        try:
            await members.verification
        except OSError:
            if members.verified_epoch == members.epoch:
                raise
        if members.verified_epoch == members.epoch:  # otherwise a member has come up meanwhile
            return


async def _verify(members: Members) -> None:
    members.verified_epoch, members.all_identified = members.epoch, False
    # Run these concurrently to save network round trips.
    leases = members.tasks.start(members.leases.take_all(members.children_up))
    intents = members.tasks.start(recover_journal(members))
    try:
        await refuse_lost_namespace(members)
        await identify_children(members)
    finally:
        await leases
        await intents
