"""Nodes are checked by the same rules, whether a spec or a program made them."""

from typing import ClassVar

import attrs
import pytest

from tests.support.leaf import Leaf
from volgraph.graph import Capability, Graph, Translator, all_capabilities, link
from volgraph.graph.link import check
from volgraph.volspec import SpecError, build


@attrs.define(eq=False)
class Store(Leaf):
    leaf_capabilities: ClassVar = frozenset((Capability.LOCKS, Capability.XATTRS))


@attrs.define(eq=False)
class Layer(Translator):
    loses: ClassVar = frozenset((Capability.LOCKS,))


@attrs.define(eq=False)
class Replicator(Translator):
    needs: ClassVar = frozenset((Capability.LOCKS, Capability.XATTRS))


def test_a_node_can_do_what_all_nodes_below_it_can_less_what_it_loses():
    store = Store("a")
    layer = Layer("b", (store,))

    assert all_capabilities([store, layer]) == {store: Store.leaf_capabilities, layer: {Capability.XATTRS}}


def test_a_child_that_lacks_what_its_parent_needs_is_refused_with_the_same_words():
    types = {"store": Store, "layer": Layer, "replicator": Replicator}
    spec = build([("a", "store", {}, []), ("b", "layer", {}, ["a"]), ("c", "replicator", {}, ["b"])])
    with pytest.raises(SpecError) as of_spec:
        link(spec, types=types)
    with pytest.raises(SpecError) as of_program:
        check(Graph(Replicator("c", (Layer("b", (Store("a"),)),))))

    (problem,) = of_spec.value.problems
    assert problem.message == "child 'b' lacks required capabilities: inodelk and entrylk"
    assert [problem] == of_program.value.problems


def test_a_child_that_has_what_its_parent_needs_is_accepted():
    check(Graph(Replicator("c", (Store("a"),))))
