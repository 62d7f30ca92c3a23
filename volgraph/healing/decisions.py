"""Operator decisions: which version of a conflict wins, and which replicas belong to a mirror."""

from __future__ import annotations

import errno
import os
from collections.abc import Collection
from typing import TYPE_CHECKING

from volgraph.graph import Graph, State, children_first

from ..attaching import owner_of, state_of
from .mirrored_pools import drop_old_blame
from .remaining import Remaining, remaining

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr, HealReport
    from volgraph.translators.cluster.afr.children.foreign import Foreign
    from volgraph.translators.cluster.afr.healing.resolving import Policy
    from volgraph.translators.cluster.unify import Unify


PATHS_SHOWN = 3
ONLY_FORMER_DISK = "would be used without changes that only the former disk of"
"""The command recognises this refusal of `accept` by its text, as exception types do not cross the control socket."""
TAKES_THE_PLACE = "would take the place of the copy"
"""Likewise, for a new disk under a new name."""


def decisions(graph: Graph, rule: str | None, discard: bool = False) -> dict[str, Policy]:
    """Parse a resolution rule into a policy for each afr it applies to. Raise EINVAL, with a hint, if invalid."""
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.afr.healing.resolving import Policy, refused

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
    from volgraph.translators import Posix
    from volgraph.translators.cluster.afr import Afr, HealReport
    from volgraph.translators.cluster.afr.children.foreign import ForeignDisk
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
        await _require_no_older_copies(graph, afr, name)
        _require_own_place(afr, name)
    for copy in [child for cluster in (*above, *unifies) for child in cluster.children if child.name == name]:
        for leaf in children_first(copy):
            if isinstance(leaf, Posix):
                await leaf.take_new_disk()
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


async def _require_no_older_copies(graph: Graph, afr: Afr, name: str) -> None:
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
    from volgraph.translators.cluster.afr.children.identities import UNKNOWN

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
    from volgraph.translators.cluster.afr.children.foreign import files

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
    from ..health import nodes_of, on_server, spec_at_server, with_served
    from ..next_command import NextCommand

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
