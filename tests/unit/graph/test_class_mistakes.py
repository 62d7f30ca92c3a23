"""Mistakes in a translator class are reported with a hint when it is defined or first used."""

import attrs
import pytest

import volgraph
from volgraph import SpecError, Translator, link, option, parse
from volgraph.cli.common import type_name
from volgraph.graph import ReadyReply, ReplyFuture
from volgraph.graph.options import integer, text
from volgraph.sharing.plugins import extra_arguments
from volgraph.translators import Memory

SPEC = "volume a\n  type storage/memory\nend-volume\nvolume b\n  type my/own\n  subvolumes a\nend-volume\n"


@pytest.mark.parametrize("name", ["state", "children", "name", "stat", "notify", "children_allowed", "graph"])
def test_field_shadowing_translator_member_is_rejected(name):
    body = {"__annotations__": {name: "int"}, name: option(integer(), default=0)}

    with pytest.raises(TypeError, match=f"^Mine: the field {name} hides Translator.{name}: rename the field"):
        attrs.define(eq=False)(type("Mine", (Translator,), body))


def test_option_key_may_equal_translator_member_name():
    @attrs.define(eq=False)
    class Mine(Translator):
        wanted_state: str = option(text, default="", key="state")

    spec = parse(SPEC.replace("subvolumes", "option state up\n  subvolumes"))
    assert link(spec, types={"my/own": Mine}).find(Mine)[0].wanted_state == "up"


def test_subclass_may_override_class_level_declarations():
    @attrs.define(eq=False)
    class Mine(Translator):
        children_allowed = (2, None)
        type_name = "my/own"

    assert Mine("mine", [Memory("a"), Memory("b")]).type_name == "my/own"
    assert type_name(Mine) == "my/own"


@pytest.mark.parametrize("field", [option(integer(), default=0), attrs.field(init=False, factory=list)])
def test_fields_without_attrs_decorator_are_rejected_with_hint(field):
    class Mine(Translator):
        seen: object = field

    message = r"Mine has fields \(seen\): write @attrs.define\(eq=False\) above the class"
    with pytest.raises(TypeError, match=message):
        Mine("mine", [Memory("a")])
    with pytest.raises(SpecError, match=message) as caught:
        link(parse(SPEC), types={"my/own": Mine})
    assert caught.value.problems[0].position == (5, 8)


def test_post_init_runs_without_attrs_decorator():
    class Mine(Translator):
        def __attrs_post_init__(self):
            self.seen = [self.name]

    assert Mine("mine", [Memory("a")]).seen == ["mine"]


def test_child_outside_list_is_rejected_with_hint():
    with pytest.raises(TypeError, match=r"write \[child\]"):
        Translator("mine", Memory("a"))


@pytest.mark.parametrize("reply", [ReadyReply(b""), ReplyFuture()])
def test_using_unawaited_reply_suggests_await(reply):
    with pytest.raises(AttributeError, match="no 'with_data' before the reply is awaited: write `await`"):
        reply.with_data(b"")


def test_plugin_may_annotate_with_names_that_only_type_checkers_import():
    class Mine(Translator):
        def __init__(self, name: str, children: Unimported, limit: Unimported = 1):  # noqa: F821
            super().__init__(name, children)

        def notify(self, event: Unimported) -> Unimported:  # noqa: F821
            super().notify(event)

        async def lookup(self, call: Unimported, loc: Unimported) -> Unimported:  # noqa: F821
            return await self.child.lookup(call, loc)

    node = Mine("mine", [Memory("a")], limit=2)
    with volgraph.open_sync(node) as vol:
        vol.write_bytes("/f", b"x")
        assert vol.read_bytes("/f") == b"x"
    assert extra_arguments(node) == ["limit"]
