"""Mistakes in the class of a translator are told when it is made or first used, with what to write instead."""

import attrs
import pytest

from volgraph import SpecError, Translator, link, option, parse
from volgraph.cli.common import type_name
from volgraph.graph import ReadyReply, ReplyFuture
from volgraph.graph.options import integer, text
from volgraph.translators import Memory

SPEC = "volume a\n  type storage/memory\nend-volume\nvolume b\n  type my/own\n  subvolumes a\nend-volume\n"


@pytest.mark.parametrize("name", ["state", "children", "name", "stat", "notify", "children_allowed", "graph"])
def test_a_field_that_hides_a_part_of_every_translator_is_refused_when_the_class_is_made(name):
    body = {"__annotations__": {name: "int"}, name: option(integer(), default=0)}

    with pytest.raises(TypeError, match=f"^Mine: the field {name} hides Translator.{name}: rename the field"):
        attrs.define(eq=False)(type("Mine", (Translator,), body))


def test_the_option_may_still_have_that_name_in_a_spec():
    @attrs.define(eq=False)
    class Mine(Translator):
        wanted_state: str = option(text, default="", key="state")

    spec = parse(SPEC.replace("subvolumes", "option state up\n  subvolumes"))
    assert link(spec, types={"my/own": Mine}).find(Mine)[0].wanted_state == "up"


def test_a_class_may_say_again_what_all_translators_declare_of_themselves():
    @attrs.define(eq=False)
    class Mine(Translator):
        children_allowed = (2, None)
        type_name = "my/own"

    assert Mine("mine", [Memory("a"), Memory("b")]).type_name == "my/own"
    assert type_name(Mine) == "my/own"


@pytest.mark.parametrize("field", [option(integer(), default=0), attrs.field(init=False, factory=list)])
def test_fields_without_attrs_are_refused_with_what_to_write(field):
    class Mine(Translator):
        seen: object = field

    said = r"Mine has fields \(seen\): write @attrs.define\(eq=False\) above the class"
    with pytest.raises(TypeError, match=said):
        Mine("mine", [Memory("a")])
    with pytest.raises(SpecError, match=said) as caught:
        link(parse(SPEC), types={"my/own": Mine})
    assert caught.value.problems[0].position == (5, 8)


def test_a_class_without_attrs_prepares_its_state_all_the_same():
    class Mine(Translator):
        def __attrs_post_init__(self):
            self.seen = [self.name]

    assert Mine("mine", [Memory("a")]).seen == ["mine"]


def test_a_child_that_stands_in_no_list_is_refused_with_what_to_write():
    with pytest.raises(TypeError, match=r"write \[child\]"):
        Translator("mine", Memory("a"))


@pytest.mark.parametrize("reply", [ReadyReply(b""), ReplyFuture()])
def test_a_reply_that_is_not_awaited_says_what_to_write(reply):
    with pytest.raises(AttributeError, match="no 'with_data' before the reply is awaited: write `await`"):
        reply.with_data(b"")
