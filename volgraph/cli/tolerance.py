"""Which failures a stack outlives, as `check` and `init` report it.

A stack outlives a failure if all its files stay available. The parts that can fail are its local bricks, its servers,
and its sites. A server is a host, or a port of a loopback address. A site is an inner mirror, or a server together with
the servers behind it. Whatever the specs do not show is stated as an assumption.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from itertools import combinations
from math import comb
from typing import NamedTuple

from attrs import define, field

from volgraph.graph import Graph, Translator
from volgraph.graph.admin import Following, Remote, mirrors_in
from volgraph.graph.graph import DEPTH_MAX, depth_of, sites_of, written_children
from volgraph.graph.translator import implementation_of
from volgraph.translators.cluster.afr import Afr, Forecast, Obstacle, Quorum, with_modes
from volgraph.translators.storage.strict.mode import endpoint_of

from ..spec_checks import Export, exports_behind, served_obstacle
from .init_specs import Member

CASES_MAX = 2000
"""The most combinations of failures that are tried for one claim. Beyond that, the weaker claim stands."""
NAMED_MAX = 3

SERVED_BRICKS = "each server exports a brick, not a mirror or a pool; to check that, give check the servers' specs too"
STANDBY_BRICKS = "a server and its standbys each export a brick, not a mirror or a pool"
NEW_BRICKS = "the servers' bricks are new or converted, as they are after init; status warns if they are not"

type Stored = Mapping[Afr, Obstacle | None]
"""For each mirror whose bricks are known: why they overrule its spec, or None if they do not."""


def tolerance(graph: Graph, others: Collection[Graph], stored: Stored) -> list[str]:
    """Return a predicate such as `outlives any one server, and no site`, and then a sentence for each assumption.

    Return nothing if the stack has no known mirror. `others` may include the specs of its servers.
    """
    if depth_of(graph.nodes) > DEPTH_MAX:
        return []
    model = _Model(stored)
    top = model.part_of(graph.top, _Place.of(graph, others))
    if not model.has_mirror or model.has_unknown_mirror:
        return []
    noun = " or ".join(sorted({unit.kind for unit in top.units}))
    text = f"outlives {_claim(top, noun, {unit: {unit} for unit in top.units})}"
    if top.sites:
        sites = _claim(top, "site", top.sites)
        text += f", {'or' if text.startswith('outlives any') and sites.startswith('any') else 'and'} {sites}"
    if model.needs_third_host:
        text += ", if its ticket is on a third host"
    if model.may_be_stale and "any" in text.split():
        text += ", but reads may then be stale"
    return [text, *(f"this assumes that {each}" for each in model.assumptions)]


class _Unit(NamedTuple):
    """Something that fails as a whole."""

    name: str
    kind: str


@define(eq=False)
class _Part:
    """What a node needs in order to serve all its files: one unit, or some of its `parts`."""

    units: frozenset[_Unit]
    parts: Sequence[_Part] = ()
    quorum: Quorum | None = None
    """None if it needs all parts."""
    sites: Mapping[_Unit, frozenset[_Unit]] = field(factory=dict)
    """The outermost sites."""

    @classmethod
    def of(cls, parts: Sequence[_Part], quorum: Quorum | None = None) -> _Part:
        sites = dict[_Unit, frozenset[_Unit]]()
        for part in parts:
            sites |= {site: sites.get(site, units) | units for site, units in part.sites.items()}
        return cls(frozenset(unit for part in parts for unit in part.units), parts, quorum, sites)

    def outlives(self, lost: Collection[_Unit]) -> bool:
        if self.units.isdisjoint(lost):
            return True
        up = [number for number, part in enumerate(self.parts) if part.outlives(lost)]
        return self.quorum.met(up) if self.quorum else 0 < len(up) == len(self.parts)


def _any_of(parts: Sequence[_Part]) -> _Part:
    return _Part.of(parts, Quorum(len(parts), 1))


def _claim(top: _Part, noun: str, failures: Mapping[_Unit, Collection[_Unit]]) -> str:
    """Describe how many of the failures the stack outlives at the same time."""
    fatal = sorted(each.name for each, lost in failures.items() if not top.outlives(lost))
    if len(fatal) == len(failures):
        return f"no {noun}"
    if fatal:
        more = f" and {len(fatal) - NAMED_MAX} more" if len(fatal) > NAMED_MAX else ""
        return f"any one {noun} except {', '.join(fatal[:NAMED_MAX])}{more}"
    count = 1
    while 0 < comb(len(failures), count + 1) <= CASES_MAX and all(
        top.outlives({unit for each in lost for unit in each}) for lost in combinations(failures.values(), count + 1)
    ):
        count += 1
    return f"any one {noun}" if count == 1 else f"any {count} {noun.replace(' or', 's or')}s"


class _Place(NamedTuple):
    """The spec that a node is in."""

    exports: Mapping[Translator, Sequence[Export]]
    others: Collection[Graph]
    server: _Unit | None
    """The server that runs the spec, or None for the one that is reported on."""

    @classmethod
    def of(cls, graph: Graph, others: Collection[Graph], server: _Unit | None = None) -> _Place:
        others = [other for other in others if other is not graph]
        return cls(exports_behind(graph, others), others, server)

    def server_at(self, address: str) -> _Part:
        host = re.sub(r":\d+$", "", address.lower())
        if not Member("/", host).is_loopback:
            return _Part(frozenset([_Unit(host, "server")]))
        is_elsewhere = self.server and not _is_loopback(self.server.name)
        return _Part(frozenset([self.server if self.server and is_elsewhere else _Unit(address.lower(), "server")]))


@define(eq=False)
class _Model:
    """Translates nodes into parts, and notes what limits the claim."""

    _stored: Stored
    has_mirror: bool = False
    has_unknown_mirror: bool = False
    may_be_stale: bool = False
    needs_third_host: bool = False
    assumptions: dict[str, None] = field(factory=dict)

    def part_of(self, node: Translator, place: _Place, is_replica: bool = False) -> _Part:
        if (mirror := with_modes([node]).get(node)) and len(node.children) > 1:
            return self._mirror(mirror, place, is_replica)
        if (remote := implementation_of(node, Remote)) is not None and not node.below:
            return self._client(node, remote, place, is_replica)
        if not node.below:
            return _Part(frozenset([place.server or _Unit(node.name, "brick")]))
        self.has_unknown_mirror |= len(node.children) > 1 and bool(mirrors_in([node]))
        needed = node.children if implementation_of(node, Following) else node.below
        parts = [self.part_of(each, place, is_replica) for each in needed]
        return parts[0] if len(parts) == 1 else _Part.of(parts)

    def _client(self, node: Translator, remote: Remote, place: _Place, is_replica: bool) -> _Part:
        server = place.server_at(remote.server)
        if remote.standbys or node not in place.exports:
            self.assumptions[STANDBY_BRICKS if remote.standbys else SERVED_BRICKS] = None
            return _any_of([server, *map(place.server_at, remote.standbys)])
        (unit,) = server.units
        behind = [
            self.part_of(export.node, _Place.of(export.graph, place.others, unit), is_replica)
            for export in place.exports[node]
        ]
        part = _Part.of([server, *behind])
        if is_replica and len(part.units) > 1:
            part.sites = {unit: part.units}
        return part

    def _mirror(self, afr: Afr, place: _Place, is_replica: bool) -> _Part:
        served = [each.node for child in afr.children for each in place.exports.get(endpoint_of(child), ())]
        forecast = Forecast.of(afr, self._stored.get(afr) or served_obstacle(afr, place.exports), served, is_replica)
        stored_quorum_differs = forecast.mode.has_tiebreaker or bool(sites_of(afr))  # rules P9 and M9
        if forecast.mode.may_fall_back and stored_quorum_differs and afr not in self._stored:
            self.assumptions[NEW_BRICKS] = None
        self.has_mirror = True
        self.may_be_stale |= forecast.may_read_stale

        parts = {child: self.part_of(child, place, is_replica=True) for child in forecast.replicas}
        replicas = [*parts.values()]
        if forecast.mode.has_tiebreaker and place.server is None and _are_on_two_hosts(replicas):
            self.needs_third_host = True
        part = _Part.of([_Part.of(replicas, forecast.quorum), _any_of(replicas[: forecast.with_data])])
        if sites := with_modes(written_children(afr)):
            part.sites = {_Unit(site.name, "site"): _units_of(site, parts) for site in sites}
        return part


def _are_on_two_hosts(pair: Sequence[_Part]) -> bool:
    """Return whether two replicas have separate servers, either of which may be the host of the only client."""
    units = [unit for replica in pair for unit in replica.units]
    return len(set(units)) == len(units) and all(
        unit.kind == "server" and not _is_loopback(unit.name) for unit in units
    )


def _is_loopback(address: str) -> bool:
    return Member("/", re.sub(r":\d+$", "", address)).is_loopback


def _units_of(node: Translator, parts: Mapping[Translator, _Part]) -> frozenset[_Unit]:
    if node in parts:
        return parts[node].units
    return frozenset(unit for child in written_children(node) for unit in _units_of(child, parts))
