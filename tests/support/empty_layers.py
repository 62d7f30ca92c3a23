"""Run existing tests with an empty plugin translator on every edge: `pytest --layers sample` or `--layers all`.

Each built-in node gets a layer above each of its children, and each graph one above its top. No test has to know:

- A layer prints as its child's name, which clusters store. The source still sees two names that differ.
- A test that uses a layer as if it were the node below gets that node's attributes. The source does not.

Other processes have no layers. `tests/integration/scenarios/test_empty_layers.py` covers names that print differently.
"""

import inspect
import sys
from functools import partial, wraps

import attrs
import pytest

from tests.support.empty_layer_cases import ALL, EXEMPT, SAMPLE
from tests.support.paths import ROOT
from tests.support.status import MEMBER_FIELDS
from volgraph import translators
from volgraph.admin import health
from volgraph.graph import Graph, Translator, children_first
from volgraph.graph.graph import _INHERITED
from volgraph.graph.link import _Linker
from volgraph.graph.status import Code, Impact, tree
from volgraph.graph.status.probe import with_problems
from volgraph.graph.status.tree import NodeStatus
from volgraph.sharing import fingerprint

_EXPORTED = [getattr(translators, name) for name in translators.__all__]
BUILT_IN = tuple({each for each in _EXPORTED if isinstance(each, type) and issubclass(each, Translator)})


class Name(str):
    """A name that equals its plain text, but not the same text in the other subclass."""

    __hash__ = str.__hash__

    def __eq__(self, other):
        return (type(other) is type(self) or not isinstance(other, Name)) and str.__eq__(self, other)

    def __ne__(self, other):
        return not self == other


class LayerName(Name):
    pass


class InnerName(Name):
    pass


def _is_test(frame):
    module = frame.f_globals.get("__name__", "")
    return module != __name__ and module.startswith(("tests.", "_pytest.", "volgraph.testing."))


class Layer(Translator):
    def __getattr__(self, name):
        if name.startswith("__") or not _is_test(sys._getframe(1)):
            raise AttributeError(name)
        return getattr(self.child, name)

    def __setattr__(self, name, value):
        if not hasattr(Translator, name) and _is_test(sys._getframe(1)):
            setattr(self.child, name, value)
        else:
            super().__setattr__(name, value)


def layer_above(node):
    """Return the layer of a node. Several parents share it, since names must be unique."""
    if isinstance(node, Layer) or not isinstance(node, Translator):
        return node
    if "_layer" not in vars(node):
        node.name = InnerName(node.name)
        node._layer = Layer(LayerName(node.name), [node])
    return node._layer


# --- patches ----------------------------------------------------------------------------------------------------------


def _init_node(init, node, name, children=(), **options):
    if isinstance(node, translators.Unify) and "namespace" in options:
        options["namespace"] = layer_above(options["namespace"])
    init(node, name, [layer_above(child) for child in children], **options)


def _init_graph(init, graph, top, *args, **kwargs):
    init(graph, layer_above(top) if isinstance(top, BUILT_IN) and not top.listens else top, *args, **kwargs)
    for node in graph.nodes:
        if type(node) in BUILT_IN:
            assert all(isinstance(child, Layer) for child in node.below), f"an edge of {node.name} has no layer"


def _graph_top(slot, graph):
    top = slot.__get__(graph)
    return top.child if isinstance(top, Layer) and _is_test(sys._getframe(1)) else top


def _add_node(add, linker, volume, node):
    linker.known.update({each: linker.known[each.child] for each in node.below if isinstance(each, Layer)})
    add(linker, volume, node)


def _encode_status(encode, status):
    """Keep the names distinct in JSON, for other processes."""
    return encode(status) | ({"name": f"{status.name}-inner"} if isinstance(status.name, InnerName) else {})


def _init_status(init, status, *args, **kwargs):
    """Restore the names of a status that is decoded from JSON."""
    init(status, *args, **kwargs)
    if status.type == Layer.__name__ and status.children:
        object.__setattr__(status, "name", LayerName(status.name))
        object.__setattr__(status.children[0], "name", InnerName(status.name))


def _without_layer(status):
    """Merge the status of a layer, which has what its cluster reports, with that of the node below."""
    get = partial(object.__getattribute__, status)
    if get("type") != Layer.__name__ or not get("children"):
        return status
    (inner,) = get("children")
    reported = [each for each in get("problems") if (each.code, each.impact) != (Code.UNKNOWN, Impact.OFFLINE)]
    merged = attrs.evolve(inner, **{name: get(name) for name in MEMBER_FIELDS if get(name)})
    return with_problems(merged, (*inner.problems, *reported))


def _without_layers(status):
    status = _without_layer(status)
    children, behind = tuple(map(_without_layers, status.children)), status.behind and _without_layers(status.behind)
    return attrs.evolve(status, name=str(status.name), children=children, behind=behind)


def _statuses_equal(equal, status, other):
    return isinstance(other, NodeStatus) and equal(_without_layer(status), _without_layer(other))


def _status_attribute(status, name):
    """Tests and the text of a tree see no layers in a status. The code that judges it does."""
    frame = sys._getframe(1)
    is_hidden = _is_test(frame) or frame.f_code.co_name in ("row_text", "_space_facts", "_below", "_in_short")
    return object.__getattribute__(_without_layer(status) if is_hidden else status, name)


def _find_export(find, *args):
    export = find(*args)
    return vars(export).get("_layer", export)


def _wrap(cls, name, wrapper):
    inspect.getmembers(cls)  # generates the lazy methods, which would otherwise replace the wrapper later
    method = getattr(cls, name)
    setattr(cls, name, wraps(method)(lambda *args, **kwargs: wrapper(method, *args, **kwargs)))


def pytest_configure(config):
    for cls in BUILT_IN:
        if cls.children_allowed != (0, 0):
            _wrap(cls, "__init__", _init_node)
    _wrap(Graph, "__init__", _init_graph)
    _wrap(_Linker, "_add_node", _add_node)
    _wrap(NodeStatus, "__init__", _init_status)
    _wrap(translators.Server, "admitted", _find_export)
    _wrap(NodeStatus, "__eq__", _statuses_equal)
    NodeStatus.__getattribute__ = _status_attribute
    Graph.top = property(partial(_graph_top, Graph.top), Graph.top.__set__)
    _wrap(health, "node_as_json", lambda encode, status: encode(_without_layers(status)))
    _wrap(tree, "node_as_json", _encode_status)
    _INHERITED[Layer] = ()  # look up the child's fop for each call, because tests replace fops of running nodes
    fingerprint.children_first = lambda *args: [node for node in children_first(*args) if not isinstance(node, Layer)]
    if config.args_source is not pytest.Config.ArgsSource.ARGS:
        config.args = [str(ROOT / "tests" / path) for path in (ALL if config.option.layers == "all" else SAMPLE)]


def pytest_collection_modifyitems(config, items):
    exempt = [item for item in items if item.originalname in EXEMPT]
    config.hook.pytest_deselected(items=exempt)
    items[:] = [item for item in items if item.originalname not in EXEMPT]
