"""The options that a rehearsal tries against its findings. To add one, list it in `REMEDIES`.

A remedy is only a candidate: it is suggested if a rerun with it clears the finding. None may weaken a guarantee, or
set what a mirror already derives.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import combinations
from typing import NamedTuple

import attrs

from volgraph.graph import Translator, children_first, link
from volgraph.graph.admin import mirrors_in
from volgraph.graph.linking.render import options_set
from volgraph.graph.options import options_of
from volgraph.translators.cluster.afr import Afr, with_modes
from volgraph.volspec import SpecError

from .deployment import Deployment, with_options
from .stage import SAFETY, Column

type Options = Mapping[str, str]
type Changes = Mapping[str, Options]
"""Options to set, by volume. An empty value removes one."""


class Remedy(NamedTuple):
    columns: Collection[Column]
    """The columns that it may clear."""
    options: Callable[[Translator], Options]
    """Returns the options for one node. They apply only if the node's type declares them."""


def _for_mirrors(options: Callable[[Afr], Options]) -> Callable[[Translator], Options]:
    def of_node(node: Translator) -> Options:
        mirror = with_modes([node]).get(node)
        return options(mirror) if mirror is not None and len(mirror.children) > 1 else {}

    return of_node


@_for_mirrors
def _strict_pair(afr: Afr) -> Options:
    """For a pair whose quorum lets one replica serve alone under the blame rules. A strict one does that safely."""
    written = [key for key in ("quorum-type", "quorum-count") if key in options_set(afr)]
    is_blame_pair = len(afr.children) == 2 and not afr.is_strict
    serves_alone = afr.mode.quorum.met([afr.mode.quorum.first])
    return {"strict-writes": "on", **dict.fromkeys(written, "")} if is_blame_pair and written and serves_alone else {}


@_for_mirrors
def _majority(afr: Afr) -> Options:
    count = len(afr.children)
    has_minority_quorum = afr.mode.quorum.met(range(count // 2))
    return {"quorum-type": "fixed", "quorum-count": str(count // 2 + 1)} if has_minority_quorum else {}


@_for_mirrors
def _strict_reads(afr: Afr) -> Options:
    return {} if afr.mode.strict_reads else {"strict-reads": "on"}


@_for_mirrors
def _strict_writes(afr: Afr) -> Options:
    """Only for mirrors that opt out: no option makes another one strict."""
    return {"strict-writes": "on"} if afr.strict_writes is False else {}


@_for_mirrors
def _laggard_timeout(afr: Afr) -> Options:
    """Only for the lowest mirrors, because one above them would need a longer time."""
    is_lowest = len(mirrors_in(children_first(afr))) == 1
    return {"laggard-timeout": "2"} if is_lowest and not 0 < afr.mode.laggard_timeout <= 2 else {}


def _quorum_wait(node: Translator) -> Options:
    is_served = all(each.remote or each.below for each in children_first(node))
    return {"quorum-wait": "30"} if is_served and "quorum-wait" not in options_set(node) else {}


def _ping_timeout(node: Translator) -> Options:
    return {} if 0 < options_set(node).get("ping-timeout", 0) <= 2 else {"ping-timeout": "2"}


REMEDIES = (
    Remedy([Column.WRITABLE, *SAFETY], _strict_pair),
    Remedy(SAFETY, _majority),
    Remedy([Column.STALE_READS], _strict_reads),
    Remedy([Column.WRITABLE, *SAFETY], _strict_writes),
    Remedy([Column.WRITABLE], _quorum_wait),
    Remedy([Column.STALL], _laggard_timeout),
    Remedy([Column.STALL], _ping_timeout),
)
"""In order of preference."""


def candidates(deployment: Deployment, column: Column) -> Iterator[tuple[Changes, Deployment]]:
    """Yield the valid changes that may clear a column, each with the changed deployment: single ones, then pairs."""
    nodes = link(deployment.spec, deployment.types, serve=False).nodes
    singles = [changes for remedy in REMEDIES if column in remedy.columns and (changes := _changes(remedy, nodes))]
    pairs = [
        {name: {**one.get(name, {}), **other.get(name, {})} for name in {**one, **other}}
        for one, other in combinations(singles, 2)
    ]
    for changes in (*singles, *pairs):
        volumes = {name: with_options(each, changes.get(name, {})) for name, each in deployment.spec.volumes.items()}
        spec = attrs.evolve(deployment.spec, volumes=volumes)
        try:
            link(spec, deployment.types, serve=False)
        except SpecError:
            continue
        yield changes, attrs.evolve(deployment, spec=spec)


def _changes(remedy: Remedy, nodes: Collection[Translator]) -> Changes:
    return {
        node.name: options
        for node in nodes
        if (options := remedy.options(node)) and options.keys() <= {each.key for each in options_of(type(node))}
    }
