"""Changing the members of a cluster: accept a new disk, forget a lost one, or eject one to unplug it."""

import errno
import os
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial

import anyio

from volgraph.graph import Graph, State, Translator, children_first, host
from volgraph.graph.admin import (
    Checkable,
    Following,
    LocalDisk,
    Membership,
    Remaining,
    find_all,
    members_of,
    mirrors_in,
)
from volgraph.graph.errors import errno_of
from volgraph.graph.graph import sites_of, written_children, written_nodes
from volgraph.graph.healing import HealReport
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.brick_record import Formattable
from volgraph.graph.runtime.mounts import types_by_mount_point
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import Code, Remedy, refusal, remedies_of
from volgraph.graph.status.diagnosis import diagnose, quarantines, retried
from volgraph.graph.status.probe import query
from volgraph.graph.status.problems import ExplainsRules
from volgraph.graph.status.tree import nodes_of, with_served

from .health import on_server

log = get_logger()

SETTLE_SECONDS = 10.0
REPEAT = Remedy("check the other disks with volgraph status, and repeat this command")


def children_of_mirrors(graph: Graph) -> list[str]:
    """Include the sites of a tree: before the start, it is unknown whether they will run."""
    return sorted({child.name for node in mirrors_in(written_nodes(graph.top)) for child in written_children(node)})


def children_of_pools(graph: Graph) -> list[str]:
    pools = find_all(graph.nodes, Membership).keys() - mirrors_in(graph.nodes)
    return sorted({child.name for node in pools for child in node.children})


def _parents_of(graph: Graph, name: str) -> list[Membership]:
    """Return the clusters that have a child of this name."""
    return [
        each
        for node, each in find_all(graph.nodes, Membership).items()
        if any(child.name == name for child in node.children)
    ]


def _children(graph: Graph) -> set[str]:
    return {child.name for node in find_all(graph.nodes, Membership) for child in node.children}


def refuse_site(nodes: Iterable[Translator], name: str) -> None:
    """Raise EINVAL if `name` is a site of a flattened tree. The spec has it, but only its leaves are replicas."""
    for mirror in nodes:
        for site in sites_of(mirror):
            if site.name == name:
                leaves = ", ".join(leaf.name for leaf in children_first(site) if leaf in mirror.children)
                fact = f"'{name}' is a site of {mirror.name}, which runs as one strict mirror of all leaves"
                raise refusal(errno.EINVAL, fact, Remedy(f"use one of its leaves: {leaves}"))


def _unknown(name: str, known: Collection[str]) -> OSError:
    hints = [Remedy(f"use one of {', '.join(sorted(known))}")] if known else []
    return refusal(errno.EINVAL, f"no mirror or pool of this volume has a member '{name}'", *hints)


async def _guard[R](check: Callable[[], Awaitable[R]], outcome: str, *remedies: Remedy) -> R:
    """Run a cluster's check before a change of its members. Refuse the change if the check fails twice.

    `outcome` begins the message. The cluster's own refusal is raised as it is.
    """
    try:
        return await retried(check)
    except OSError as error:
        if error.errno == errno.EBUSY or remedies_of(error):
            raise
        fact = f"{outcome}: cannot check what the other members have ({error.strerror or error})"
        raise refusal(errno_of(error), fact, REPEAT, *remedies) from error


def _unchecked_anyway(command: str, name: str) -> Remedy:
    return Remedy.run(f"only if the files of {name} are lost for good", command, name, "--anyway")


# --- accept and forget ------------------------------------------------------------------------------------------------


async def accept(graph: Graph, name: str, join: bool = False, anyway: bool = True) -> HealReport:
    """See `Admin.accept`."""
    for node, follower in find_all(graph.nodes, Following).items():
        if node.name == name:
            await follower.accept_target()
            return HealReport()
    parents = _parents_of(graph, name)
    if not parents:
        refuse_site(graph.nodes, name)
        await _refuse_if_behind_server(graph, name, "accept")
        raise _unknown(name, _children(graph))
    replica = graph.node(name)
    mirrors = [mirror for mirror in mirrors_in(graph.nodes) if any(child.name == name for child in mirror.children)]
    await _examine_disks(graph, [replica, *mirrors])
    if join:
        _require_mergeable(replica)
    was_offline = replica.state is not State.UP
    is_blank = was_offline and bool(_blank_disks(replica))
    if unused := [mirror for mirror in mirrors if is_blank and not _has_used_replica(mirror)]:
        _require_new_mirrors(graph, unused, name)
    else:
        if is_blank:
            await _check_blank(parents, replica, name)
        await _check_accept(parents, name, anyway)
    await _open_disks(replica, may_format=is_blank)
    for mirror in unused:
        await _settle(mirror)
        if _blank_disks(mirror):  # it is initialized when its last disk is accepted
            return HealReport()
    if was_offline:  # an ejected replica has shown its disk only now
        await _check_accept(parents, name, anyway)
    report = HealReport()
    for cluster in parents:
        report.add(await cluster.accept_member(name, join))
    if join:
        for cluster in _former_parents(graph, name):
            await cluster.forget_member(name)
    return report


async def _check_blank(clusters: Iterable[Membership], replica: Translator, name: str) -> None:
    _require_wholly_new(replica)
    for cluster in clusters:
        await cluster.check_blank(name)


async def _check_accept(clusters: Iterable[Membership], name: str, anyway: bool) -> None:
    if anyway:
        return
    for cluster in clusters:
        await _guard(partial(cluster.check_accept, name), f"{name} is not accepted", _unchecked_anyway("accept", name))


async def _open_disks(replica: Translator, may_format: bool) -> None:
    """Bring the local disks of a replica online. This is the first step of `accept` that writes."""
    for node, disk in find_all(children_first(replica), LocalDisk).items():
        if may_format or not _has_problem(node, Code.BLANK):
            await disk.accept_new_disk()
    await _settle(replica)


async def _examine_disks(graph: Graph, tops: Iterable[Translator]) -> None:
    """Bring the state of the local disks below these nodes up to date. One may have been changed a moment ago."""
    disks = find_all([node for top in tops for node in children_first(top)], LocalDisk)
    for node, disk in disks.items():
        disk.check_location()
        if node.state is not State.UP:
            await disk.check_now()
    with anyio.move_on_after(SETTLE_SECONDS):  # a brick releases its former directory before it examines the new one
        while any(_has_problem(node, Code.REPLACED) for node in disks):
            await graph.next_change()


def _blank_disks(top: Translator) -> list[Translator]:
    return [node for node in find_all(children_first(top), LocalDisk) if _has_problem(node, Code.BLANK)]


def _require_new_mirrors(graph: Graph, unused: Iterable[Translator], name: str) -> None:
    """Raise ENOTCONN unless these mirrors, which have no used replica online, are meant to be initialized.

    They are if a mirror above can fill them, or if the operator is creating them. Otherwise the disks of an existing
    mirror may be unmounted, and their mount points would become an empty one.
    """
    above = [mirror for mirror in mirrors_in(graph.nodes) if name in (node.name for node in children_first(mirror))]
    for mirror in unused:
        if not (any(map(_has_used_replica, above)) or _is_being_created(mirror)):
            fact = f"{name} cannot be filled: no replica of {mirror.name} has its disk"
            raise refusal(errno.ENOTCONN, fact, Remedy.run("for the next step", "status"))


def _require_wholly_new(replica: Translator) -> None:
    """Raise ENOTCONN if a cluster at or below an offline replica has kept a disk. It must accept the blank ones."""
    for cluster in find_all(children_first(replica), Membership):
        blank = [child.name for child in cluster.children if child.state is not State.UP and _blank_disks(child)]
        if blank and _has_used_replica(cluster):
            fact = f"{replica.name} is not accepted: only some disks of {cluster.name} are blank"
            steps = [Remedy.run(f"if {each} has a new disk", "accept", each) for each in blank]
            raise refusal(errno.ENOTCONN, fact, Remedy("if they are not mounted, mount them"), *steps)


def _has_used_replica(mirror: Translator) -> bool:
    return any(child.state is State.UP for child in mirror.children) and not _has_problem(mirror, "uninitialized")


def _is_being_created(mirror: Translator) -> bool:
    """Return whether the spec has used all online bricks of a mirror and no other, as when a disk gets a second one."""
    bricks = find_all(children_first(mirror), Formattable)
    is_online = [node.state is State.UP for node in bricks]
    is_recorded = [
        each.brick_record is not None and each.brick_record.may_have(each.directory) for each in bricks.values()
    ]
    return any(is_online) and is_online == is_recorded


def _has_problem(node: Translator, code: str) -> bool:
    return any(problem.code == code for problem in diagnose(node))


async def _settle(top: Translator) -> None:
    """Wait until the clusters at and below a node have examined the disks that have just come up."""
    with anyio.move_on_after(SETTLE_SECONDS):
        while not all(node.settled for node in children_first(top) if node.below):
            await top.graph.next_change()


def _require_mergeable(replica: Translator) -> None:
    """Raise ENOTEMPTY if a strict mirror would overwrite a used disk whose files the operator expects to be merged."""
    name = replica.name
    for mirror in replica.parents:
        is_strict = isinstance(mirror, ExplainsRules) and mirror.weaker_rules() is None
        problem = quarantines(mirror).get(name) if is_strict else None
        if problem is not None and problem.code != Code.BLANK:
            raise refusal(
                errno.ENOTEMPTY,
                f"{name} is not accepted: {mirror.name} is a strict mirror, which cannot merge its files",
                Remedy(f"copy the files that you need from the directory of {name}"),
                Remedy.run(f"only then, to overwrite {name}", "accept", name),
            )


def _former_parents(graph: Graph, name: str) -> list[Membership]:
    """Return the pools that miss a disk although it is now an active replica of a mirror below them."""

    def is_replica_below(pool: Translator) -> bool:
        below = [members_of(node).get(name) for node in mirrors_in(children_first(pool))]
        return any(member is not None and member.active for member in below)

    return [
        cluster
        for node, cluster in find_all(graph.nodes, Membership).items()
        if not mirrors_in([node]) and any(each.name == name and not each.configured for each in cluster.members())
        if is_replica_below(node)
    ]


async def forget(graph: Graph, name: str, anyway: bool = True) -> Remaining:
    """See `Admin.forget`."""
    clusters = find_all(graph.nodes, Membership)
    known = {node: await retried(cluster.known_members) for node, cluster in clusters.items()}
    owners = [node for node in clusters if name in known[node]]
    if not owners:
        refuse_site(graph.nodes, name)
        await _refuse_if_behind_server(graph, name, "forget")
        raise _unknown(name, set[str]().union(*known.values()))
    # A pool also remembers a disk that has since become a replica of a mirror. Only one of them is meant.
    chosen = _former_parents(graph, name) or [clusters[node] for node in mirrors_in(owners) or owners]
    left = Remaining()
    for cluster in chosen:
        found = await _remaining_without(cluster, name, anyway)
        left = Remaining((*left.empty, *found.empty), {**left.incomplete, **found.incomplete})
    if left.is_whole or anyway:
        for cluster in chosen:
            await cluster.forget_member(name)
    return left


async def _remaining_without(cluster: Membership, name: str, anyway: bool) -> Remaining:
    """Return what the other members lack. If that is unknown, refuse, or with `anyway` count them all as incomplete."""
    check = partial(cluster.remaining_without, name)
    try:
        return await _guard(check, f"{name} is not forgotten", _unchecked_anyway("forget", name))
    except OSError as error:
        if not anyway or error.errno == errno.EBUSY:
            raise
        log_ignored(log, error)
        return Remaining(incomplete={each.name: [] for each in cluster.members() if each.name != name})


async def _refuse_if_behind_server(graph: Graph, name: str, command: str) -> None:
    """Raise EINVAL, with the command to run instead, if `name` is a replica behind a server."""
    steps = []
    for client in with_served(await query(graph.top)):
        served = client.behind
        if served:
            for cluster in nodes_of(served):
                if len(cluster.children) > 1 and any(child.name == name for child in cluster.children):
                    decide = Remedy.run(f"for {name} of {cluster.name}", command, name)
                    steps.append(on_server(client, served, decide))
    if steps:
        raise refusal(errno.EINVAL, f"'{name}' is behind a server, and only that server's spec can decide this", *steps)


# --- eject ------------------------------------------------------------------------------------------------------------


async def eject(graph: Graph, name: str, undo: bool = False) -> list[str]:
    """See `Admin.eject`."""
    parents = _parents_of(graph, name)
    if not parents:
        refuse_site(graph.nodes, name)
        raise _unknown(name, _children(graph))
    leaves = [leaf for leaf in children_first(graph.node(name)) if not leaf.below]
    disks = find_all(leaves, LocalDisk).values()
    if len(disks) < len(leaves):
        raise refusal(errno.EINVAL, f"{name} has no disk on this machine", Remedy("to take it out, stop its server"))
    if undo:
        for disk in disks:
            await disk.undo_eject()
        return []
    points = {_mount_point(disk) for disk in disks}
    _require_readable_pools(graph.node(name))
    for cluster in parents:
        failing = Remedy(f"if the disk of {name} itself fails, stop every process that uses the volume, and unmount it")
        await _guard(partial(cluster.prepare_eject, name), f"{name} is not ejected", failing)
    for disk in disks:
        await disk.eject()
    return sorted(points - {"/"})


def _require_readable_pools(replica: Translator) -> None:
    """Raise EBUSY if an active replica has a pool that cannot read a disk, which hides its pending heals."""
    if any(members_of(mirror)[replica.name].active for mirror in mirrors_in(replica.parents)):
        for pool in find_all(children_first(replica), Checkable):
            for disk, problem in quarantines(pool).items():
                if problem.code == Code.UNREADABLE:
                    fact = f"{replica.name} is not ejected: {disk} cannot be read, and may have the newest files"
                    raise refusal(errno.EBUSY, fact, REPEAT)


def _mount_point(disk: LocalDisk) -> str:
    """Return a disk's mount point from the mount table, without accessing a disk that may hang."""
    points = types_by_mount_point(Disk().mounts())
    path = os.path.abspath(disk.directory) if disk.may_hang else os.path.realpath(disk.directory)
    while path != "/" and host.fsencode(path) not in points:
        path = os.path.dirname(path)
    return path
