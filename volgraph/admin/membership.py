"""Operator decisions: which version of a conflict wins, and which replicas belong to a mirror.

Forgetting the only complete replica loses whatever the others lack, so `heal --forget` checks them first. Ejecting a
replica releases its disk, which can then be removed while clients use the others.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from volgraph.graph import Graph, State, Translator, children_first, fail
from volgraph.graph._attrs import field, frozen
from volgraph.graph.admin import LocalDisk, find_all

from ..sharing import owner_of, state_of
from .pools import drop_old_blame
from .report import changed_since, entry_conflicts, with_paths

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr, HealReport
    from volgraph.translators.cluster.afr.membership.reconfigure import Foreign
    from volgraph.translators.cluster.afr.reconcile.policy import Policy
    from volgraph.translators.cluster.unify import Unify

# --- what a mirror would lack without a replica -----------------------------------------------------------------------


@frozen
class Remaining:
    """What the remaining replicas lack. They lack nothing if both fields are empty."""

    empty: tuple[str, ...] = ()
    """The remaining replicas, if all are empty and were not emptied through the volume."""
    incomplete: Mapping[str, list[bytes]] = field(factory=dict)
    """By replica name, the paths that may be incomplete there and on every other remaining replica."""

    @property
    def is_whole(self) -> bool:
        return not self.empty and not self.incomplete


async def remaining(graph: Graph, afr: Afr, name: str) -> Remaining:
    """Return what a mirror would lack without replica `name`. Nothing is reported while that replica is up.

    A mirror that is down is checked too: it is probably down because the others lack changes that this replica has.
    """
    from volgraph.translators.cluster.afr.membership.reconfigure import were_never_filled

    if name in [child.name for child in afr.copies.children_up()]:
        return Remaining()
    left = afr.known.admitted - afr.laggards.fenced - {afr.copies.names.index(name)}
    others = sorted(left or afr.known.unfilled)
    if others and await were_never_filled(afr, others):
        return Remaining(empty=tuple(map(afr.copies.name_of, others)))
    incomplete = dict[str, list[bytes]]()
    behind = set(filter(afr.known.filling.is_behind, afr.known.unfilled))
    for child in sorted(afr.known.unfilled - behind):
        began_ns = afr.known.filling.marks[child].began_ns
        incomplete[afr.copies.name_of(child)] = await changed_since(afr.children[child], began_ns)
    if not afr.behind.may_serve(left):
        behind |= left
    incomplete |= {afr.copies.name_of(child): [] for child in sorted(behind)}
    left |= behind
    if left:
        report = await afr.pending(on=left)
        report.pending = [item for item in report.pending if item.blamed and not item.sources]
        for item in (await with_paths(graph, report)).pending:
            for copy in item.blamed if item.path is not None else ():
                incomplete.setdefault(copy, []).append(bytes(item.path or b""))
    return Remaining(incomplete={copy: sorted(paths) for copy, paths in incomplete.items()})


# --- resolve, accept and forget ---------------------------------------------------------------------------------------

PATHS_SHOWN = 3
ONLY_FORMER_DISK = "would be used without changes that only the former disk of"
"""The command recognises this refusal of `accept` by its text, as exception types do not cross the control socket."""
TAKES_THE_PLACE = "would take the place of the copy"
"""Likewise, for a new disk under a new name."""


def decisions(graph: Graph, rule: str | None, discard: bool = False) -> dict[str, Policy]:
    """Parse a resolution rule into a policy for each afr it applies to. Raise EINVAL, with a hint, if invalid."""
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.afr.reconcile.policy import Policy, refused

    if rule is None:
        if discard:
            raise OSError(errno.EINVAL, "discard works only with resolve, which says what version to keep")
        return {}
    afrs = graph.find(Afr)
    if not afrs:
        raise OSError(errno.EINVAL, "there is nothing to decide: the volume has no cluster/afr, and so no second copy")
    children = children_of_mirrors(graph)
    policy = Policy.parse(rule, children, discard)
    if not policy.decides:
        raise refused(rule, children)
    return {
        afr.name: policy
        for afr in afrs
        if not policy.source or any(child.name == policy.source for child in afr.children)
    }


def without_self_heal(graph: Graph) -> Graph:
    """Disable background healing in a graph that has not started, so that a read-only command changes nothing."""
    from volgraph.translators.cluster.afr import Afr

    for afr in graph.find(Afr):
        afr.self_heal_daemon = False
    return graph


async def accept(graph: Graph, name: str, join: bool = False, anyway: bool = True) -> HealReport:
    """Activate a quarantined child. Return what had to be healed on the other replicas first.

    Raise EINVAL if no afr or unify has a child of this name, and ENOTEMPTY if the disk belongs to another mirror and
    `join` is not set to merge its files.

    Unless `anyway` is set, raise ENODATA if the other replicas are known to lack changes that only the former disk has,
    or if this machine's only disk is new and would replace a replica with another name.
    """
    from volgraph.translators.cluster.afr import Afr, HealReport
    from volgraph.translators.cluster.afr.membership.reconfigure import ForeignDisk
    from volgraph.translators.cluster.unify import Unify

    if (owner := owner_of(graph)) is not None:
        return await owner.accept(name, join, anyway)
    report = HealReport()
    above = [afr for afr in graph.find(Afr) if any(child.name == name for child in afr.children)]
    unifies = [unify for unify in graph.find(Unify) if any(child.name == name for child in unify.children)]
    if not above and not unifies:
        of_mirrors, of_unifies = children_of_mirrors(graph), children_of_unifies(graph)
        cluster = "cluster/unify" if of_unifies and not of_mirrors else "cluster/afr"
        await _refuse_if_behind_server(graph, name, "--accept")
        raise unknown("child", name, {*of_mirrors, *of_unifies}, cluster)
    for afr in () if anyway else above:
        await _require_no_older_replicas(graph, afr, name)
        _require_own_place(afr, name)
    for copy in [child for cluster in (*above, *unifies) for child in cluster.children if child.name == name]:
        for disk in find_all(children_first(copy), LocalDisk).values():
            await disk.accept_new_disk()
    await drop_old_blame(graph, name)
    for unify in unifies:
        await unify.accept(name)
    for afr in above:
        try:
            await afr.accept(name, join, report.healed.append)
        except ForeignDisk as error:
            places = {id: place for unify in graph.find(Unify) for place, id in unify.members.disks.items()}
            about = _about(error.disk, afr, name, places.get(error.disk.pool_id, ""))
            raise OSError(errno.ENOTEMPTY, f"{error.strerror}. {about}") from None
    for unify in _missing_the_disk(graph, name) if join else ():
        await unify.forget_disk(name)
    return report


async def _require_no_older_replicas(graph: Graph, afr: Afr, name: str) -> None:
    """Raise ENODATA if other replicas (with `replicate`, some files) lack changes that only the former disk has."""
    older = await afr.older_than(name)
    if not older and afr.copies.up and name in afr.kept_out and not afr.wanted_copies.everywhere:
        left = (await remaining(graph, afr, name)).incomplete
        paths = sorted({os.fsdecode(path) for paths in left.values() for path in paths})
        older = paths if len(paths) <= PATHS_SHOWN else [*paths[:PATHS_SHOWN], f"{len(paths) - PATHS_SHOWN:,} more"]
    if older:
        raise OSError(errno.ENODATA, f"{name} is not accepted, as {' and '.join(older)} {ONLY_FORMER_DISK} {name} has")


def _require_own_place(afr: Afr, name: str) -> None:
    """Raise ENODATA if the only local disk is unknown and would replace a replica with another name.

    This happens when a second machine mirrors its own disk to the same server. The two machines would keep evicting
    each other's disks.
    """
    from volgraph.translators.cluster.afr.membership.identity import UNKNOWN

    names = [child.name for child in afr.children]
    here = [child.name for child in afr.children if not any(node.remote for node in children_first(child))]
    former = afr.copies.keys.pending[names.index(name)].removeprefix("trusted.afr.")
    if here == [name] != [former] and not afr.pending_names and afr.known.reasons.get(name) == UNKNOWN:
        raise OSError(errno.ENODATA, f"{name} is not accepted, as it {TAKES_THE_PLACE} that was called {former}")


def _missing_the_disk(graph: Graph, name: str) -> list[Unify]:
    """Return the unifies that miss this disk although it is now an active replica in one of their mirrors."""
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.unify import Unify

    def has_it(unify: Unify) -> bool:
        mirrors = [node for child in unify.children for node in children_first(child) if isinstance(node, Afr)]
        return any(copy.name == name for afr in mirrors for copy in afr.copies.children_up())

    return [unify for unify in graph.find(Unify) if name in unify.members.left_out and has_it(unify)]


def _about(disk: Foreign, afr: Afr, name: str, place: str) -> str:
    """Return advice for a child whose disk belongs to another mirror, or to another `place` in the same volume.

    Every suggested option preserves all files.
    """
    from volgraph.translators.cluster.afr.membership.reconfigure import files

    if place:
        return f"It is the disk of {place}: put each disk back in its place, or correct its directory in the spec"
    if disk.files > disk.source_files:
        return (
            f"{disk.source}, which would fill it, has only {files(disk.source_files)}. If the disk of {disk.source} is"
            f" not mounted, mount it. To fill {disk.source} from {name} instead: heal --accept {disk.source} --join"
        )
    return (
        "If it is the wrong disk, put the right one in."
        f" To join its files into {afr.name}: heal --accept {name} --join."
        f" To fill {name} without them, move them off the disk or give {name} a new directory: they may be the only"
        " copies"
    )


async def forget(graph: Graph, name: str, anyway: bool = True) -> Remaining:
    """Permanently remove a mirror's replica or a unify's disk, whether or not the spec still names it.

    Return what the remaining replicas lack. From now on they are used as they are. Unless `anyway` is set, do nothing
    if they lack anything, since this may be the last complete replica.

    Raise EINVAL if the name is unknown, and EBUSY if the replica is up.
    """
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.unify import Unify

    if (owner := owner_of(graph)) is not None:
        return await owner.forget(name, anyway)
    afrs = [afr for afr in graph.find(Afr) if name in afr.copies.names]
    disks = {unify: await unify.known_disks() for unify in graph.find(Unify) if unify.namespace.state is State.UP}
    if not afrs and not any(name in names for names in disks.values()):
        known = {copy for afr in graph.find(Afr) for copy in afr.copies.names}
        await _refuse_if_behind_server(graph, name, "--forget")
        raise unknown("copy", name, known.union(*disks.values()))
    left = Remaining()
    if unifies := _missing_the_disk(graph, name):
        for unify in unifies:
            await unify.forget_disk(name)
        return left
    for afr in afrs:
        found = await remaining(graph, afr, name)
        left = Remaining((*left.empty, *found.empty), {**left.incomplete, **found.incomplete})
    if not left.is_whole and not anyway:
        return left
    for unify, names in disks.items():
        if name in names and not afrs:  # otherwise the disk has since become a mirror's replica
            await unify.forget_disk(name)
    for afr in afrs:
        await afr.take_out(name)
    return left


async def _refuse_if_behind_server(graph: Graph, name: str, option: str) -> None:
    """Raise EINVAL, with the command to run instead, if `name` is a replica behind a server."""
    from .health import NextCommand, nodes_of, on_server, spec_at_server, with_served

    steps = []
    for client in with_served(await state_of(graph)):
        served = client.behind
        for cluster in nodes_of(served) if served else ():
            if served and len(cluster.children) > 1 and any(child.name == name for child in cluster.children):
                line = spec_at_server(served).command("heal", option, name)
                steps.append(on_server(client, NextCommand(line, f"for {name} of {cluster.name}")))
    if steps:
        commands = "; or ".join(f"{step.line} ({step.purpose})" for step in steps)
        raise OSError(errno.EINVAL, f"'{name}' is behind a server, and only its spec can decide that. Run: {commands}")


def children_of_mirrors(graph: Graph) -> list[str]:
    from volgraph.translators.cluster.afr import Afr

    if (owner := owner_of(graph)) is not None:
        return owner.names
    return sorted({child.name for afr in graph.find(Afr) for child in afr.children})


def children_of_unifies(graph: Graph) -> list[str]:
    from volgraph.translators.cluster.unify import Unify

    return sorted({child.name for unify in graph.find(Unify) for child in unify.children})


def unknown(what: str, name: str, known: Collection[str], cluster: str = "cluster/afr") -> OSError:
    names = f"write one of {', '.join(sorted(known))}" if known else "there is none"
    return OSError(errno.EINVAL, f"no {cluster} has a {what} '{name}': {names}")


# --- eject ------------------------------------------------------------------------------------------------------------


async def eject(graph: Graph, name: str, undo: bool = False) -> list[str]:
    """Finish the operations in flight on a replica and release its disk. Return the mount points to unmount.

    The replica comes back when the disk has been removed and mounted again, or with `undo`.

    Raise EINVAL if no cluster has this child or its disk is behind a server, and EBUSY if no complete replica, or too
    few replicas, would remain.
    """
    from volgraph.translators.cluster.afr import Afr

    if (owner := owner_of(graph)) is not None:
        return await owner.eject(name, undo)
    above = [afr for afr in graph.find(Afr) if any(child.name == name for child in afr.children)]
    if not above and name not in children_of_unifies(graph):
        of_mirrors, of_unifies = children_of_mirrors(graph), children_of_unifies(graph)
        cluster = "cluster/unify" if of_unifies and not of_mirrors else "cluster/afr"
        raise unknown("child", name, {*of_mirrors, *of_unifies}, cluster)
    copy = graph.node(name)
    leaves = [leaf for leaf in children_first(copy) if not leaf.below]
    bricks = find_all(leaves, LocalDisk).values()
    if len(bricks) < len(leaves):
        raise fail(errno.EINVAL, f"{name} has no disk on this machine: to take it out, end the server there")
    if undo:
        for brick in bricks:
            await brick.undo_eject()
        return []
    for afr in above:
        await _require_complete_replica(afr, copy)
    points = [_mounted_at(brick) for brick in bricks]
    for afr in above:
        await afr.transactions.close_all()
    for brick in bricks:
        await brick.eject()
    return sorted({point for point in points if point != "/"})


async def _require_complete_replica(afr: Afr, leaving: Translator) -> None:
    """Raise EBUSY if, without this replica, the mirror would be down or would lack data."""
    from volgraph.translators.cluster.afr.heal.context import lacking
    from volgraph.translators.cluster.afr.heal.pending import copies_with_counters, is_conflict

    copies = afr.copies
    if copies.index[leaving] not in copies.up:  # already inactive
        return
    others = copies.up - {copies.index[leaving]}
    if not others or not copies.quorum.met(others):
        raise fail(errno.EBUSY, f"{afr.name} needs {leaving.name}: too few other copies are up (volgraph status)")
    whole = others - copies.unfilled - afr.suspects.children - copies.keys.arbiters
    marked, has_conflict = sorted(await afr.crawler.candidates(False)), False
    async for _, found in copies_with_counters(afr, marked):
        whole -= lacking(found)
        has_conflict = has_conflict or is_conflict(afr, found)
    if any(others.isdisjoint(range(number)) for number in afr.wanted_copies.numbers):
        more = "option replicate can ask for more copies of them, and volgraph heal makes these"
        raise fail(errno.EBUSY, f"only {leaving.name} has the bytes of some files: {more}")
    if any(whole.isdisjoint(range(number)) for number in afr.wanted_copies.numbers):
        if has_conflict or await entry_conflicts(afr, marked):
            decide = "first decide it: volgraph heal --info lists the commands"
            raise fail(errno.EBUSY, f"{leaving.name} has a version of a file that is in conflict: {decide}")
        names = " and ".join(copies.name_of(child) for child in sorted(others))
        raise fail(errno.EBUSY, f"only {leaving.name} has everything: first let volgraph heal complete {names}")


def _mounted_at(brick: LocalDisk) -> str:
    """Return the disk's mount point from the mount table, without accessing a disk that may hang."""
    from volgraph.graph.runtime.mounts import types_by_mount_point
    from volgraph.graph.runtime.syscalls import Disk

    points = types_by_mount_point(Disk().mounts())
    path = os.path.abspath(brick.directory) if brick.may_hang else os.path.realpath(brick.directory)
    while path != "/" and os.fsencode(path) not in points:
        path = os.path.dirname(path)
    return path
