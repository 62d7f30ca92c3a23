"""The options that a rehearsal tries against its findings. To add one, list it in `REMEDIES`.

A remedy is only a candidate: it is suggested if a rerun with it clears the finding. None may weaken a guarantee.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import combinations
from typing import NamedTuple

import attrs

from volgraph.graph import Translator, children_first, link
from volgraph.graph.admin import mirrors_in
from volgraph.graph.linking.render import options_set
from volgraph.graph.options import options_of
from volgraph.volspec import SpecError

from .deployment import Deployment, with_options
from .stage import SAFETY, Column

type Options = Mapping[str, str]
type Changes = Mapping[str, Options]
"""Options to set, by volume."""


class Remedy(NamedTuple):
    columns: Collection[Column]
    """The columns that it may clear."""
    options: Callable[[Translator], Options]
    """Returns the options for one node. They apply only if the node's type declares them."""


def _switch_on(key: str, children_min: int = 2) -> Callable[[Translator], Options]:
    return lambda node: {key: "on"} if len(node.children) >= children_min and key not in options_set(node) else {}


def _majority(node: Translator) -> Options:
    options, count = options_set(node), len(node.children)
    kind, majority = options.get("quorum-type", "auto" if count > 2 else "none"), count // 2 + 1
    quorum = {"auto": (count + 1) // 2, "fixed": options.get("quorum-count", 1)}.get(kind, 1)
    return {"quorum-type": "fixed", "quorum-count": str(majority)} if quorum < majority else {}


def _wait_for_peer(node: Translator) -> Options:
    is_served_pair = [leaf.remote for leaf in children_first(node) if not leaf.below] == [True, True]
    return _switch_on("wait-for-peer")(node) if is_served_pair else {}


def _laggard_timeout(node: Translator) -> Options:
    """Only for the lowest mirrors, because one above them would need a longer time."""
    return {"laggard-timeout": "2"} if len(mirrors_in(children_first(node))) == 1 else {}


def _quorum_wait(node: Translator) -> Options:
    is_served = all(each.remote or each.below for each in children_first(node))
    return {"quorum-wait": "30"} if is_served and "quorum-wait" not in options_set(node) else {}


def _ping_timeout(node: Translator) -> Options:
    return {} if 0 < options_set(node).get("ping-timeout", 0) <= 2 else {"ping-timeout": "2"}


REMEDIES = (
    Remedy([Column.STALE_READS, Column.CONFLICTS], _wait_for_peer),
    Remedy(SAFETY, _majority),
    Remedy([Column.STALE_READS], _switch_on("strict-reads")),
    Remedy([Column.WRITABLE, *SAFETY], _switch_on("strict-writes", children_min=3)),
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
