"""Checks of linked graphs that need no start: the warnings of a spec, and whether two specs describe the same volume.

A volume's files are defined by its bricks, and by the *layers* on the way to each: mirrors, pools and content
transforms. Another spec describes the same volume if it keeps a brick of the volume, and reaches every brick that it
keeps through the same layers, in the same order. It may add clusters, and add or remove whole members of one.
"""

import errno
import os
import shlex
import stat
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import product
from typing import NamedTuple

from volgraph.graph import Assumption, Graph, Translator, children_first
from volgraph.graph.admin import Listening, LocalDisk, Remote, find_all, mirrors_in
from volgraph.graph.graph import whole_exports, written_below, written_nodes
from volgraph.graph.host import IS_WINDOWS
from volgraph.graph.linking.placement import placement_of
from volgraph.graph.linking.registry import also_declared, is_overridden
from volgraph.graph.linking.secret_files import all_secrets, secrets_of
from volgraph.graph.runtime.local_files import privacy_warning
from volgraph.graph.status import SPEC, Problem, SpecWords, one_line
from volgraph.graph.status.text import UNNAMED
from volgraph.graph.translator import implementation_of
from volgraph.translators.base.block_transform import is_transform
from volgraph.translators.storage.strict.mode import ModeUser, endpoint_of, obstacle_in
lazy from volgraph.translators.cluster.afr import Afr, Forecast, Obstacle, Reason, weakness, with_modes

from .text import spec_words
from .vfs.bricks import same_exports

# --- warnings ---------------------------------------------------------------------------------------------------------


async def spec_warnings(graph: Graph, name: str = "") -> list[str]:
    """Return what `check` and `reload` warn of. `name` is the spec's in hints, and by default that of its file."""
    with closing(graph.seams.blocking.alone(1)) as thread:  # a read that hangs must not occupy a thread of the bricks
        secrets = await thread.run(
            lambda: [*_exposed_secrets(graph.top), *_mismatched_files(graph), *_expiring_files(graph)]
        )
    convert = ("volgraph", "convert", SPEC)  # a node that is being linked does not know the spec's name
    linked = [each.replace(UNNAMED.line(convert), spec_words(graph, name).line(convert)) for each in graph.warnings]
    return [*linked, *_name_clashes(graph), *secrets, *same_exports(graph)]


def _mismatched_files(graph: Graph) -> list[str]:
    return list(dict.fromkeys(warning for secret in all_secrets(graph.top) for warning in secret.mismatches()))


def _expiring_files(graph: Graph) -> list[str]:
    now = graph.seams.clock.time_ns() / 1e9
    problems = dict.fromkeys(problem for secret in all_secrets(graph.top) for problem in secret.expiry_on_disk(now))
    return expiry_warnings(problems, graph)


def expiry_warnings(problems: Iterable[Problem], graph: Graph) -> list[str]:
    return [one_line(each.message, each.remedies, spec_words(graph)) for each in problems]


def _exposed_secrets(top: Translator) -> Iterator[str]:
    reported = set[object]()
    for name, secrets in secrets_of(top).items():
        for secret in secrets:
            try:
                mode = os.stat(secret.path).st_mode
                if warning := privacy_warning(secret.path):
                    if secret.path not in reported:
                        yield f"volume {name}: {warning}"
                    reported.add(secret.path)
                elif mode & stat.S_IROTH and not IS_WINDOWS:
                    fix = shlex.join(("chmod", "o-rwx", secret.path))
                    yield f"volume {name}: its secret is world-readable; run: {fix}"
            except OSError as error:  # the spec may be meant for another machine or user
                if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.EACCES):
                    yield f"volume {name}: the mode of its secret cannot be checked ({error.strerror})"


async def check_servers(graph: Graph) -> list[str]:
    """Raise the errors with which the servers would refuse to start, apart from those of `link`. Return warnings."""
    found = []
    for node, server in find_all(graph.nodes, Listening).items():
        warnings = (*await server.resolve_hosts(), *await server.check_published())
        found += [f"volume {node.name}: {warning}" for warning in warnings]
    return found


def _name_clashes(graph: Graph) -> Iterator[str]:
    for name in sorted({node.type_name for node in graph.nodes}):
        for reference in also_declared(name):
            if is_overridden(name):
                yield f"{name} is {reference} of an installed package, not the built-in type of that name"
            else:
                yield f"the built-in type {name} hides {reference} of an installed package: rename that type"


# --- several specs ----------------------------------------------------------------------------------------------------


class Export(NamedTuple):
    graph: Graph
    node: Translator


def exports_behind(graph: Graph, others: Iterable[Graph]) -> dict[Translator, list[Export]]:
    """Return what the clients of a graph reach in other specs. A client is left out if that is unknown.

    A spec does not name the host that runs it, so a server is recognized by its port and the names of its exports.
    Several specs may match. Then all count, unless one has clients of its own, and so could match at any depth.
    """
    clients = defaultdict[str, list[Translator]](list)
    for node in graph.nodes:
        if node.served_volume:
            clients[node.served_volume[0]].append(node)
    servers = [
        (other, server.address.rpartition(":")[2], {each.name: each for each in children_first(node)})
        for other in others
        for node, server in find_all(other.nodes, Listening).items()
    ]
    found = {}
    for address, nodes in clients.items():
        port, names = address.rpartition(":")[2], set(map(_export, nodes))
        matches = [(other, exported) for other, at, exported in servers if at == port and names <= exported.keys()]
        for node in nodes:
            exports = [Export(other, exported[_export(node)]) for other, exported in matches]
            are_local = not any(each.remote for export in exports for each in children_first(export.node))
            if len(exports) == 1 or (exports and are_local):
                found[node] = exports
    return found


def served_obstacle(mirror: Afr, exports: Mapping[Translator, Sequence[Export]]) -> Obstacle | None:
    """Return why a mirror cannot be strict over what its servers export, or None."""
    for replica in mirror.children:
        if any(obstacle_in(each.node) for each in exports.get(endpoint_of(replica), ())):
            return Obstacle(Reason.FOREIGN, replica.name)
    return None


def nesting_warnings(graph: Graph, others: Iterable[Graph], name: str = "") -> Iterator[str]:
    """Yield a warning for each mirror that is weaker than it seems, given what the servers of other specs export."""
    exports = exports_behind(graph, others)
    over_strict = {
        client
        for client, behind in exports.items()
        if any(_is_strict(node) for export in behind for node in children_first(export.node))
    }
    for mirror in mirrors_in(graph.nodes):  # the lowest first
        below = [node for node in children_first(mirror) if node in over_strict]
        over_strict.difference_update(below)
        served = [export.node for client in below for export in exports[client]]
        afr = with_modes([mirror]).get(mirror)
        if afr is not None and afr.is_strict:
            if obstacle := served_obstacle(afr, exports):
                exported = [each.node for child in afr.children for each in exports.get(endpoint_of(child), ())]
                yield downgrade_warning(afr, obstacle, spec_words(graph, name), exported)
        elif below and (afr is None or not Forecast.of(afr, None, served).mode.is_guarded):
            names = ", ".join(node.name for node in below)
            yield (
                f"volume {mirror.name}: it lacks the guarantees of the strict mirrors behind {names}, and can read"
                " stale data or lose writes; in a new volume, list all leaves in one strict mirror"
            )


def downgrade_warning(mirror: Afr, obstacle: Obstacle, spec: SpecWords, served: Sequence[Translator] = ()) -> str:
    """Return the warning for a mirror whose spec is strict, and whose bricks or `served` volumes cannot be."""
    problem = weakness("it", obstacle, Forecast.of(mirror, obstacle, served).mode.needs_both)
    fact = problem.message
    if not mirror.mode.may_fall_back:
        fact = f"option strict-writes keeps it from opening; without that, {fact}"
    return f"volume {mirror.name}: {one_line(fact, problem.remedies, spec)}"


def _is_strict(node: Translator) -> bool:
    return isinstance(node, ModeUser) and node.is_strict


# --- the same volume --------------------------------------------------------------------------------------------------


class _Route(NamedTuple):
    """A brick, and the layers on one path to it, from the top down."""

    brick: Translator
    layers: tuple[Translator, ...]
    locations: frozenset[object]


def volume_change(old: Translator, new: Translator) -> str:
    """Return what makes `new` another volume than `old`, as the predicate of a sentence, or "" if it is the same."""
    pairs = [(old, new)]
    if old.listens:  # clients ask for an export by its name
        nodes = {node.name: node for node in children_first(new)}
        pairs += [(export, nodes[export.name]) for export in old.children if export.name in nodes]
    return next((change for pair in pairs for change in _changes(*pair)), "")


def kept_names(old: Translator, new: Translator) -> set[str]:
    """Return the names of the nodes of `old` that `new` still has, or of which it has a brick under any name."""
    names = {node.name for node in written_nodes(new)}
    locations = _locations_below(new)
    return {node.name for node in written_nodes(old) if node.name in names or _locations_below(node) & locations}


def inherited_stale(stale: Mapping[Translator, Mapping[str, Sequence[str]]], new: Translator) -> dict[str, list[str]]:
    """Return the `Handover.stale_replicas` of the old mirrors that apply to `new`, under the names of its children."""
    inherited = {}
    for old, replicas in stale.items():
        pairs = product(old.children, new.children)
        names = {was.name: now.name for was, now in pairs if _locations_below(was) == _locations_below(now)}
        if names or old.name == new.name:
            for name, newer in replicas.items():
                inherited[names.get(name, name)] = [names.get(each, each) for each in newer]
    return inherited


def dropped_parts(old: Translator, new: Translator) -> Iterator[Translator]:
    """Yield the largest parts of `old` of which `new` has no brick, except the replicas of a mirror that stays.

    The specs cannot show whether such a part was drained or moved, or is dropped by mistake.
    """
    kept, todo = _locations_below(new), [(old, False)]
    for node, is_replica in todo:
        if _locations_below(node) & kept:
            todo += [(child, _is_mirror(node)) for child in node.below if not node.has_other_users]
        elif not is_replica:
            yield node


def _changes(old: Translator, new: Translator) -> Iterator[str]:
    before, keeps_a_brick = list(_routes(old)), False
    for route in _routes(new):
        same = [each for each in before if each.locations & route.locations]
        same = same or [each for each in before if _replaces(route.brick, each.brick)]
        changes = [_layer_change(each, route) for each in same]
        keeps_a_brick = keeps_a_brick or bool(same)
        if changes and all(changes):
            yield changes[0]
    locations = _locations_below(new)
    for cluster in dict.fromkeys(next(filter(_is_cluster, route.layers), None) for route in before):
        if cluster is not None and not _locations_below(cluster) & locations:
            yield f"uses no brick of {_title(cluster)}"
    if not keeps_a_brick:
        yield f"uses no brick of '{old.name}'"


def _layer_change(old: _Route, new: _Route) -> str:
    """Describe the first layer that a brick loses, or the first transform that it gains."""
    missing, added = list(old.layers), []
    for layer in reversed(new.layers):
        if missing and _class_name(missing[-1]) == _class_name(layer):
            missing.pop()
        elif is_transform(layer):
            added.append(layer)
    if not missing:
        return f"adds {_title(added[0])} above '{new.brick.name}'" if added else ""
    names = {layer.name for layer in new.layers}
    if dropped := [layer for layer in old.layers if layer.name not in names]:
        return f"reaches '{new.brick.name}' without {_title(dropped[-1])}"
    return f"changes the type or position of {_title(missing[-1])}"


def _routes(node: Translator, layers: tuple[Translator, ...] = ()) -> Iterator[_Route]:
    if not node.below or node.has_other_users:
        yield _Route(node, layers, _locations(node))
        return
    below = written_below(node)
    if node.listens:  # a brick may be exported beside its mirror
        below = whole_exports(node)
    elif _is_cluster(node) or is_transform(node):
        layers += (node,)
    for child in below:
        yield from _routes(child, layers)


def _locations(brick: Translator) -> frozenset[object]:
    """Return where a leaf keeps its files: its directory, or its export on each of its servers."""
    if (disk := implementation_of(brick, LocalDisk)) is not None:
        return frozenset([os.path.abspath(disk.directory)])
    if (remote := implementation_of(brick, Remote)) is not None:
        return frozenset((server.lower(), _export(brick)) for server in (remote.server, *remote.standbys))
    return frozenset([brick.served_volume or brick.name])


def _locations_below(node: Translator) -> set[object]:
    return {location for route in _routes(node) for location in route.locations}


def _replaces(new: Translator, old: Translator) -> bool:
    """Return whether a leaf is an old one with another directory or host."""
    return (new.name, _export(new)) == (old.name, _export(old))


def _export(brick: Translator) -> str:
    return brick.served_volume[1] if brick.served_volume else ""


def _is_cluster(node: Translator) -> bool:
    """A cluster that is left with one child still has its records on that brick."""
    return len(node.below) > 1 or node.children_allowed[1] != 1


def _is_mirror(node: Translator) -> bool:
    return Assumption.NO_MIRROR in placement_of(node).breaks or bool(mirrors_in([node]))


def _class_name(node: Translator) -> str:
    """Type names have aliases, and a plugin's file may have been loaded again."""
    return f"{type(node).__module__}.{type(node).__qualname__}"


def _title(layer: Translator) -> str:
    if not _is_cluster(layer):
        return f"the content transform '{layer.name}'"
    return f"the {'mirror' if _is_mirror(layer) else 'pool'} '{layer.name}'"
