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
    """One node. `quorum` is an afr's quorum-type, `strict` its strict-reads, `laggard_timeout` and `replicate` its
    options of those names; `namespace` a unify's; `make` the class of a translator of your own,
    `options` what it is made with. A `served` node runs in a server of its own, on a host of the same name."""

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
        """This node and all nodes below it, children first."""
        for below in (*self.children, *filter(None, (self.namespace,))):
            yield from below.nodes()
        yield self

    def servers(self) -> dict[str, Tree]:
        """The nodes that have a server of their own, by name, children first: the bricks and the served nodes."""
        return {each.name: each for each in self.nodes() if each.served or each.type == BRICK}

    def server_above(self, name: str) -> str | None:
        """The name of the server that connects to the server `name`. None if the clients connect to it."""
        return next((above for above, top in self.servers().items() if above != name and name in top.servers()), None)

    def bricks(self) -> Iterator[str]:
        """The names of all bricks, from left to right."""
        return (each.name for each in self.nodes() if each.type == BRICK)

    def mirrored(self) -> Iterator[str]:
        """The names of the bricks that are copies themselves: children of an afr."""
        for below in (*self.children, *filter(None, (self.namespace,))):
            if below.type != BRICK:
                yield from below.mirrored()
            elif self.type == AFR:
                yield below.name

    @property
    def reads_strictly(self) -> bool:
        """Has every afr in the tree strict reads?"""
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
    """A translator of your own. Its name is that of the class, unless you give it one."""
    return Tree(name or make.__name__.lower(), make.__name__, children, make=make, options=tuple(options.items()))


def served(tree: Tree) -> Tree:
    """The same node behind a protocol/server, which makes it an inner node of a tiered tree."""
    return attrs.evolve(tree, served=tree.type != BRICK)


def build(tree: Tree, leaf: Callable[[str], Translator]) -> Translator:
    """The translators of one process. `leaf` makes the translator for the brick or served node of a name."""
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
