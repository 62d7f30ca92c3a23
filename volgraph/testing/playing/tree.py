"""The graph of a simulated cluster as data: a tree of afrs, unifies and translators of your own over bricks.

afr("mirror", brick("a"), unify("pool", brick("b"), brick("c"), namespace=brick("n")))
node(Cached, afr("mirror", brick("a"), brick("b")), size=100)
afr("top", served(afr("site", brick("a"), brick("b"))), brick("c"))

Every brick has a server of its own. Any other node runs in the same process as its parent, unless it is `served`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import attrs

from volgraph.graph import Translator
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.unify import Unify

BRICK, AFR, UNIFY = "storage/memory", "cluster/afr", "cluster/unify"


@attrs.frozen
class Tree:
    """One node of a simulated cluster.

    For an afr, `quorum` is the quorum-type option, `strict` is strict-reads, and `laggard_timeout` and `replicate` are
    the options of those names. `namespace` is a unify's namespace child. For a custom translator, `make` is its class
    and `options` holds its keyword arguments. A `served` node runs in its own server, on a host of the same name.
    """

    name: str
    type: str = BRICK
    children: tuple[Tree, ...] = ()
    quorum: str = "auto"
    namespace: Tree | None = None
    strict: bool = False
    laggard_timeout: float = 0.0
    replicate: str = ""
    make: Callable[..., Translator] | None = None
    options: tuple[tuple[str, Any], ...] = ()
    served: bool = False

    def nodes(self) -> Iterator[Tree]:
        """Yield this node and all nodes below it, children first."""
        for below in (*self.children, *filter(None, (self.namespace,))):
            yield from below.nodes()
        yield self

    def servers(self) -> dict[str, Tree]:
        """Return the nodes that have their own server (bricks and served nodes) by name, children first."""
        return {each.name: each for each in self.nodes() if each.served or each.type == BRICK}

    def server_above(self, name: str) -> str | None:
        """Return the name of the server that connects to the server `name`, or None if the clients connect to it."""
        return next((above for above, top in self.servers().items() if above != name and name in top.servers()), None)

    def bricks(self) -> Iterator[str]:
        """Yield the names of all bricks, from left to right."""
        return (each.name for each in self.nodes() if each.type == BRICK)

    def mirrored(self) -> Iterator[str]:
        """Yield the names of the bricks that are direct children of an afr."""
        for below in (*self.children, *filter(None, (self.namespace,))):
            if below.type != BRICK:
                yield from below.mirrored()
            elif self.type == AFR:
                yield below.name

    @property
    def reads_strictly(self) -> bool:
        """Whether every afr in the tree has strict reads."""
        everything = (*self.children, *filter(None, (self.namespace,)))
        return (self.strict or self.type != AFR) and all(below.reads_strictly for below in everything)

    def __str__(self) -> str:
        if self.type == BRICK:
            return self.name
        inside = ", ".join(map(str, self.children))
        if self.namespace is not None:
            inside += f"; namespace {self.namespace}"
        if self.laggard_timeout:
            inside += f"; laggards after {self.laggard_timeout:g} s"
        if self.replicate:
            inside += f"; copies {self.replicate}"
        strict = "strict " if self.strict else ""
        return f"{'served ' if self.served else ''}{strict}{self.type.rpartition('/')[2]} {self.name}({inside})"


def brick(name: str) -> Tree:
    return Tree(name)


def afr(
    name: str,
    *children: Tree,
    quorum: str = "auto",
    strict: bool = False,
    laggard_timeout: float = 0.0,
    replicate: str = "",
) -> Tree:
    return Tree(name, AFR, children, quorum, None, strict, laggard_timeout, replicate)


def unify(name: str, *children: Tree, namespace: Tree) -> Tree:
    return Tree(name, UNIFY, children, namespace=namespace)


def node(make: type[Translator], *children: Tree, name: str = "", **options: Any) -> Tree:
    """Return a node for a custom translator. `name` defaults to the class name in lower case."""
    return Tree(name or make.__name__.lower(), make.__name__, children, make=make, options=tuple(options.items()))


def served(tree: Tree) -> Tree:
    """Return the same node behind a protocol/server, which makes it an inner node of a tiered tree."""
    return attrs.evolve(tree, served=tree.type != BRICK)


def build(tree: Tree, leaf: Callable[[str], Translator]) -> Translator:
    """Build the translators of one process. `leaf` creates the translator for a brick or served node by name."""
    if tree.type == BRICK or tree.served:
        return leaf(tree.name)
    children = [build(child, leaf) for child in tree.children]
    if tree.make is not None:
        return tree.make(tree.name, children, **dict(tree.options))
    if tree.type == AFR:
        return Afr(
            tree.name,
            children,
            quorum_type=tree.quorum,
            strict_reads=tree.strict,
            laggard_timeout=tree.laggard_timeout,
            replicate=tree.replicate,
        )
    if tree.type == UNIFY and tree.namespace is not None:
        return Unify(tree.name, children, namespace=build(tree.namespace, leaf), scheduler="rr")
    raise ValueError(f"a {tree.type} cannot be simulated")
