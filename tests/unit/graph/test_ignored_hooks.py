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
@pytest.mark.parametrize(
    "method",
    [
        lambda self, other: {},
        lambda self: {},
        lambda *args: {},
        staticmethod(lambda x: {}),
        classmethod(lambda c, x: {}),
    ],
    ids=["renamed", "missing", "variadic", "static", "class"],
)
def test_hook_with_another_signature_warns_once_at_its_definition(hook, method):
    cls = type("Plugin", (Translator,), {hook: method})
    with pytest.warns(UserWarning, match=f"Plugin.{hook}") as caught:
        use(cls)
    use(cls)

    assert [each.filename for each in caught] == [__file__]


def test_skipped_hook_of_an_instance_warns():
    class Plugin(Translator):
        def __attrs_post_init__(self):
            self.wrap_fops = lambda table: {}

    with pytest.warns(UserWarning, match=r"wrap_fops\(self, fops\)"):
        use(Plugin)


def test_protocol_method_without_its_base_class_warns():
    class Plugin(Translator):
        def placement(self):
            return Placement()

    with pytest.warns(UserWarning, match="Placed"):
        use(Plugin)


def test_correct_hooks_and_unrelated_members_do_not_warn():
    class Plugin(Translator, Placed):
        features = "an attribute"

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
