"""The same capability checks apply to graphs built from a spec and in Python."""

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


def test_node_inherits_capabilities_except_those_it_loses():
    store = Store("a")
    layer = Layer("b", (store,))

    assert all_capabilities([store, layer]) == {store: Store.leaf_capabilities, layer: {Capability.XATTRS}}


def test_missing_capability_error_is_same_for_spec_and_python():
    types = {"store": Store, "layer": Layer, "replicator": Replicator}
    spec = build([("a", "store", {}, []), ("b", "layer", {}, ["a"]), ("c", "replicator", {}, ["b"])])
    with pytest.raises(SpecError) as of_spec:
        link(spec, types=types)
    with pytest.raises(SpecError) as of_program:
        check(Graph(Replicator("c", (Layer("b", (Store("a"),)),))))

    (problem,) = of_spec.value.problems
    assert problem.message == "child 'b' lacks required capabilities: inodelk and entrylk"
    assert [problem] == of_program.value.problems


def test_child_with_required_capabilities_is_accepted():
    check(Graph(Replicator("c", (Store("a"),))))
