"""Rewrite a spec for simulation.

The rewritten spec names no directory, address, bucket or secret of the original, so no node can open one. Plugins are
judged by the text of the spec, because importing one already runs its code.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from importlib.metadata import entry_points
from typing import NamedTuple

import attrs

from volgraph.graph import Graph, Translator, children_first, link
from volgraph.graph.admin import Remote, find_all, mirrors_in
from volgraph.graph.linking.registry import BUILT_IN, Types, is_built_in
from volgraph.graph.status import one_line
from volgraph.graph.status.problems import ExplainsRules
from volgraph.opening import warn_of_options
from volgraph.translators.cluster.afr import with_modes
from volgraph.volspec import Option, Problem, Spec, SpecError, Volume, Word

from ..simulation.cluster import PORT
from ..simulation.scene import CLIENTS, LAST

CLIENT, FOLLOW, MEMORY, SPEC_WATCH = "protocol/client", "features/follow", "storage/memory", "protocol/spec-watch"
KEY_OPTIONS = re.compile("key-file|passphrase-file")
BUCKET_OPTIONS = re.compile("url|endpoint|region|credentials-file|instance-credentials")
ADDRESS_OPTIONS = re.compile(r"remote-.*|username|password|transport\.socket\.ssl-.*")
ALL_OPTIONS = re.compile(".*")
NAME_RULES = {"replicate": ",", "switch.case": ";"}
"""The options that place files by name, each with the separator of its rules."""
LOOPBACK = re.compile(r"127\..*|localhost|::1")
RESERVED_HOSTS = (*CLIENTS, LAST, "localhost")


class Unit(NamedTuple):
    """What fails as a whole: a local disk, or a server's machine with all its bricks."""

    name: str
    disks: tuple[str, ...]
    is_local: bool


@attrs.frozen(eq=False)
class Deployment:
    """A spec whose leaves are simulated. A disk's name is that of its simulated host, and of its lane in a timeline."""

    spec: Spec
    types: Mapping[str, type[Translator]]
    disks: Mapping[str, str]
    """The disk of each leaf, by the leaf's name."""
    targets: Sequence[str]
    """The disks of off-site copies. They never fail."""
    units: Sequence[Unit]
    mirrors: Sequence[Sequence[Unit]]
    """The units below each mirror, lowest mirror first."""
    files: Sequence[str]
    """The names of the test files."""
    reconnect_seconds: float
    not_simulated: Sequence[str]
    weaker_rules: Sequence[str]
    """For each outermost mirror that is not strict: the reason and the remedy."""

    @property
    def local_disks(self) -> list[str]:
        return [disk for unit in self.units if unit.is_local for disk in unit.disks]


def with_options(volume: Volume, values: Mapping[str, str], without: re.Pattern[str] | None = None) -> Volume:
    """Return the volume with these options set, and without those that are "" or whose key matches `without`."""
    kept = [each for each in volume.options if not (without and without.fullmatch(each.key.text))]
    options = {each.key.text: each for each in kept} | {key: Option(Word(key), Word(values[key])) for key in values}
    return attrs.evolve(volume, options=tuple(each for key, each in options.items() if values.get(key) != ""))


def deploy(spec: Spec, types: Mapping[str, type[Translator]], allow: Collection[str], key_file: str) -> Deployment:
    """Return the simulated form of a spec. `key_file` replaces every key and passphrase.

    Raise `SpecError` if the spec is invalid, or has a plugin that is in neither `types` nor `allow`.
    """
    notes = list[str]()
    spec = _safe_to_link(spec, types, allow, key_file, notes)
    volumes = spec.volumes
    types = {name: cls for name, cls in types.items() if name not in (CLIENT, MEMORY)}
    graph = link(spec, types, serve=False)
    warn_of_options(graph)
    if graph.top.listens:
        hint = f"choose one with --top: {', '.join(child.name for child in graph.top.children)}"
        raise SpecError([spec.problem("the server exports several volumes", None, graph.top.name, hint)])

    leaves = [node for node in graph.nodes if not node.below]
    disks = _disk_names([name for name, volume in volumes.items() if _is_leaf(spec, volume)])
    units = _units(leaves, disks)
    local = {node.name for node in leaves if not node.remote}
    for name, volume in volumes.items():
        if name in local:
            volumes[name] = Volume(volume.name, Word(MEMORY))
        elif name in disks:
            volumes[name] = _client_of(volume, disks[name])
        elif Types(types)[volume.type.text].listens:
            volumes[name] = with_options(volume, {}, ALL_OPTIONS)
            notes.append(f"the clients of '{name}': rehearse their spec too")
    own = {node.name: disks.pop(node.name) for node in leaves}
    return Deployment(
        spec,
        types,
        own,
        list(disks.values()),
        _units_below(graph.top, units),
        [_units_below(mirror, units) for mirror in mirrors_in(graph.nodes)],
        files=_file_names(spec, graph),
        reconnect_seconds=max(getattr(node, "reconnect_interval", 0.0) for node in leaves),
        not_simulated=[*_limits(graph, local, units.values()), *notes],
        weaker_rules=[*_weaker_rules(graph.top)],
    )


def _weaker_rules(node: Translator) -> Iterator[str]:
    if isinstance(node, ExplainsRules) and (problem := node.weaker_rules()) is not None:
        yield one_line(problem.message, problem.remedies)
    else:
        for child in node.below:
            yield from _weaker_rules(child)


def _file_names(spec: Spec, graph: Graph) -> list[str]:
    """Return enough names to reach every child of a pool, and one for each result of a rule such as `*.jpg:a`."""
    pools = [node for node in graph.nodes if len(node.below) > 1 and not mirrors_in([node])]
    names = ["x", *(f"x{number}_" for number in range(1, sum(2 * len(pool.children) for pool in pools)))]
    for volume in spec.volumes.values():
        for key, separator in NAME_RULES.items():
            rules = (rule.rpartition(":") for rule in volume.option_map.get(key, "").split(separator))
            patterns = {result.strip(): pattern.strip() for pattern, _, result in rules if pattern}
            names += [re.sub(r"[*?/]|\[(.)[^]]*\]", lambda found: found[1] or "x", each) for each in patterns.values()]
    return list(dict.fromkeys(names))


# --- plugins ----------------------------------------------------------------------------------------------------------


def _references(spec: Spec, volume: Volume) -> set[str]:
    """Return the names of the volumes that one may use. Without its class, any option may name one."""
    values = (value for key, value in volume.option_map.items() if not ADDRESS_OPTIONS.fullmatch(key))
    return {*map(str, volume.subvolumes), *values} & spec.volumes.keys() - {volume.name.text}


def _used_volumes(spec: Spec) -> list[Volume]:
    used = {spec.top} if spec.top in spec.volumes else set(spec.volumes)  # `link` reports an unknown top
    for name, volume in reversed(spec.volumes.items()):
        if name in used and not _is_leaf(spec, volume):
            used |= _references(spec, volume)
    return [volume for name, volume in spec.volumes.items() if name in used]


def _is_leaf(spec: Spec, volume: Volume) -> bool:
    is_brick = volume.type.text.startswith("storage/") or volume.type.text in BUILT_IN
    return not volume.subvolumes and (is_brick or not _references(spec, volume))


def _is_plugin(name: str, types: Mapping[str, type[Translator]]) -> bool:
    return name in types or (name in Types() and not is_built_in(name))


def _refusals(
    spec: Spec, volume: Volume, types: Mapping[str, type[Translator]], allow: Collection[str]
) -> Iterator[Problem]:
    """Yield a problem for each plugin of a volume that would run although the user has not named it."""
    plugins = [volume.type] if _is_plugin(volume.type.text, types) and not _is_leaf(spec, volume) else []
    schedulers = (option.value for option in volume.options if option.key.text == "scheduler")
    plugins += [word for word in schedulers if entry_points(group="volgraph.schedulers", name=word.text)]
    for word in plugins:
        if word.text not in types and word.text not in allow:
            fact = f"'{word}' is a plugin, which could have real side effects in a rehearsal"
            hint = f"if it has none, pass --allow {word}, or allow=[{word.text!r}] in Python"
            yield spec.problem(fact, word.position, volume.name.text, hint)


# --- replacing what is real -------------------------------------------------------------------------------------------


def _safe_to_link(
    spec: Spec, types: Mapping[str, type[Translator]], allow: Collection[str], key_file: str, notes: list[str]
) -> Spec:
    """Return a copy that imports only named plugins. Its bricks and clients remain, so that `link` validates them."""
    used = _used_volumes(spec)
    if refusals := [problem for volume in used for problem in _refusals(spec, volume, types, allow)]:
        raise SpecError(refusals)
    volumes = {new.name.text: new for old in used for new in _without_services(spec, old, types, key_file, notes)}
    return attrs.evolve(spec, volumes=volumes)


def _without_services(
    spec: Spec, volume: Volume, types: Mapping[str, type[Translator]], key_file: str, notes: list[str]
) -> Iterator[Volume]:
    """Yield what replaces a volume: no storage plugin, bucket, glusterd or key. Append what that omits to `notes`."""
    name, kind = volume.name.text, volume.type.text
    is_plugin = _is_plugin(kind, types)
    if _is_leaf(spec, volume) and (is_plugin or kind == MEMORY):
        notes.append(f"{kind} itself: {name} ran as a local disk that keeps what it has synced")
        volume = Volume(volume.name, Word(MEMORY))
    elif kind == SPEC_WATCH:
        volume = Volume(volume.name, Word("meta"), (), volume.subvolumes)
    elif not is_plugin:
        if any(map(KEY_OPTIONS.fullmatch, volume.option_map)):
            volume = with_options(volume, {"key-file": key_file}, KEY_OPTIONS)
        if kind == FOLLOW:
            notes.append(f"a restore from the off-site copy of {name}, and outages of its target")
        if kind == FOLLOW and "url" in volume.option_map and "target" not in volume.option_map:
            bucket = _unused(f"{name}-bucket", spec.volumes)
            yield Volume(Word(bucket), Word(MEMORY))
            volume = with_options(volume, {"target": bucket}, BUCKET_OPTIONS)
    yield volume


def _client_of(volume: Volume, disk: str) -> Volume:
    """Return a client of a simulated server. If the volume is a client, its timeouts stay."""
    client = volume if volume.type.text == CLIENT else Volume(volume.name, Word(CLIENT))
    return with_options(client, {"remote-host": f"{disk}:{PORT}", "remote-subvolume": disk}, ADDRESS_OPTIONS)


def _unused(name: str, taken: Collection[str]) -> str:
    while name in taken:
        name += "-disk"
    return name


def _disk_names(leaves: Sequence[str]) -> dict[str, str]:
    """Name each disk like its leaf, as far as that is a host name and not the name of a client."""
    disks = dict[str, str]()
    for leaf in leaves:
        host = re.sub("[^A-Za-z0-9]+", "-", leaf)[:32].strip("-")
        disks[leaf] = _unused(host if host[:1].isalpha() else f"disk{host}", [*RESERVED_HOSTS, *disks.values()])
    return disks


# --- failure units ----------------------------------------------------------------------------------------------------


def _units(leaves: Sequence[Translator], disks: Mapping[str, str]) -> dict[Translator, Unit]:
    """Return the unit of each leaf. Servers on a loopback address stand for machines of their own."""
    groups, remotes = dict[object, list[Translator]](), find_all(leaves, Remote)
    for leaf in leaves:
        groups.setdefault(_machine(remotes[leaf].server) if leaf in remotes else leaf, []).append(leaf)
    return {
        leaf: Unit("+".join(each.name for each in group), tuple(disks[each.name] for each in group), not leaf.remote)
        for group in groups.values()
        for leaf in group
    }


def _machine(server: str) -> str:
    with_port = re.fullmatch(r"\[(.*)\]:\d+|([^:]*):\d+", server)
    host = (with_port[1] or with_port[2] if with_port else server).lower()
    return server if LOOPBACK.fullmatch(host) else host


def _units_below(top: Translator, units: Mapping[Translator, Unit]) -> list[Unit]:
    return list(dict.fromkeys(units[node] for node in children_first(top) if node in units))


def _limits(graph: Graph, local: Collection[str], units: Iterable[Unit]) -> Iterator[str]:
    remotes = find_all(graph.nodes, Remote)
    if remotes:
        yield "what is behind a server, such as a mirror: each ran as one volgraph brick with default options"
    if names := [node.name for node in with_modes(graph.nodes).values() if node.mode.may_fall_back]:
        yield (
            f"stored or foreign bricks: {', '.join(names)} ran the strict protocol, as on new ones;"
            " `volgraph status` reports weaker rules"
        )
    if sites := dict.fromkeys(unit.name for unit in units if len(unit.disks) > 1):
        yield f"relays, and the outage of one brick within {', '.join(sites)}: each of these failed only as a whole"
    if names := [node.name for node, remote in remotes.items() if remote.standbys]:
        yield f"the standby servers of {', '.join(names)}"
    if local:
        yield "a local disk that hangs, and a second client: one process owns the local disks"
    if mirrors_in(graph.nodes):
        yield "the time of long heals and recoveries: test files are small, and a large one can stall for longer"
