"""What `repr` and `dir` show of translators."""

import attrs
import pytest

from volgraph import Graph, Translator, link, option, parse
from volgraph.graph.options import text
from volgraph.translators import Afr, Client, Memory, Posix, Server, Unify


@attrs.define(eq=False)
class Plugin(Translator):
    level: int = 1
    calls: int = attrs.field(init=False, default=0)
    token: str = option(text, default="", secret=True)
    login: str = option(text, default="", key="db-password")


@pytest.mark.parametrize(
    "source",
    [
        "Afr('top', [Posix('a', directory='/a'), Afr('pair', [Memory('b'), Memory('c')], eager_lock=False)])",
        "Unify('pool', [Memory('a')], namespace=Memory('names'))",
        "Server('server', [Memory('a')], auth={'a': ['127.0.0.1']})",
        "Plugin('plugin', [Memory('a')], level=2)",
    ],
)
def test_repr_is_the_constructor_call_without_defaults(source):
    classes = {cls.__name__: cls for cls in (Afr, Memory, Plugin, Posix, Server, Unify)}

    assert repr(eval(source, classes)) == source


def test_repr_omits_secrets():
    client = Client("far", remote_host="127.0.0.1", remote_subvolume="a", username="me", password="hunter2")
    plugin = Plugin("plugin", [client], token="hunter2", login="hunter2")
    server = Server("server", [plugin], auth_login={"plugin": ["me"]}, auth_password={"me": "hunter2"})

    assert "username='me'" in repr(server)
    assert "hunter2" not in repr(server) + repr(Graph(server))


def test_reprs_of_a_spec_and_its_graph_omit_secrets():
    spec = parse(
        "volume a\n type storage/memory\nend-volume\n"
        "volume top\n type my/plugin\n option token hunter2\n subvolumes a\nend-volume\n"
    )

    assert "hunter2" not in repr(spec)
    assert repr(link(spec, types={"my/plugin": Plugin})) == "Graph(Plugin('top', [Memory('a')]))"


def test_plugin_keeps_its_own_repr():
    @attrs.define(eq=False)
    class Custom(Translator):
        def __repr__(self):
            return "custom"

    class Derived(Custom):
        pass

    assert repr(Derived("node")) == "custom"


def test_repr_works_before_init():
    """A traceback shows `self` when the constructor rejects an option."""
    assert repr(Posix.__new__(Posix)) == "Posix('')"
