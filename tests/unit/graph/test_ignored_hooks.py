"""A method that looks like a hook is either called or reported."""

import errno

import pytest

import volgraph
from volgraph import Translator
from volgraph.graph import Placed, Placement, features_of, misplaced_nodes
from volgraph.translators import Memory


def use(cls):
    node = cls("plugin", [Memory("brick")])
    with volgraph.open_sync(node) as vol:
        features_of(node)
        misplaced_nodes(node)
        vol.write_bytes("/f", b"data")
        vol.unlink("/f")


@pytest.mark.parametrize("hook", ["wrap_fops", "features", "implementation"])
def test_hook_is_called_whatever_its_parameter_is_named(hook):
    calls = []

    def method(self, other):
        calls.append(other)
        return getattr(Translator, hook)(self, other)

    use(type("Plugin", (Translator,), {hook: method}))

    assert calls


@pytest.mark.parametrize("hook", ["wrap_fops", "features", "implementation"])
def test_hook_without_its_parameter_warns_at_its_definition(hook):
    cls = type("Plugin", (Translator,), {hook: lambda self: {}})
    with pytest.warns(UserWarning, match=f"Plugin.{hook}") as caught:
        cls("plugin", [Memory("brick")])

    assert [each.filename for each in caught] == [__file__]


def test_protocol_method_without_its_base_class_warns():
    class Plugin(Translator):
        def placement(self):
            return Placement()

    with pytest.warns(UserWarning, match="Placed"):
        use(Plugin)


def test_correct_hooks_and_unrelated_members_do_not_warn():
    class Plugin(Translator, Placed):
        def diagnose(self, path, depth):
            raise AssertionError

        def placement(self):
            return Placement()

        def wrap_fops(self, fops):
            async def unlink(*args):
                raise volgraph.fail(errno.EPERM)

            return {"unlink": unlink}

    with pytest.raises(PermissionError):
        use(Plugin)
