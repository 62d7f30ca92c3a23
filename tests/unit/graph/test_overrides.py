"""A plugin's method that has the name of a `Translator` member must be usable in its place."""

from functools import wraps

import attrs
import pytest

from volgraph import Translator
from volgraph.graph.plugins.class_checks import incompatible_overrides
from volgraph.translators import Memory

MEMBERS = {name for name in (*dir(Translator), *attrs.fields_dict(Translator)) if not name.startswith("_")}


def plugin(name, member):
    return type("Plugin", (Translator,), {name: member})


def messages(name, member):
    return [message for _, message in incompatible_overrides(plugin(name, member), Translator)]


async def takes_nothing(self): ...
async def takes_one(self, value): ...


def test_warning_gives_the_member_signature_and_location():
    with pytest.warns(
        UserWarning, match=r"overrides Translator\.disconnect: .* def disconnect\(self, client\)"
    ) as caught:
        plugin("disconnect", takes_nothing)("audit", [Memory("brick")])
    assert [each.filename for each in caught] == [__file__]


def test_every_member_is_checked():
    for name in MEMBERS:
        (message,) = messages(name, lambda self, *, needed: needed)
        assert message.startswith(f"Plugin.{name} overrides Translator.{name}: rename it, or define it as ")


@pytest.mark.parametrize(
    ("name", "member"),
    [
        ("notify", takes_one),
        ("stop", lambda self: None),
        ("flush", takes_nothing),
        ("writev", lambda self, call, fd, data, offset: data),
        ("takes", lambda self, item: item),
        ("needs", lambda self: ()),
        ("below", lambda self: ()),
        ("problems", property(lambda self: ())),
        ("relay", takes_one),
    ],
)
def test_override_of_another_form_is_reported(name, member):
    assert len(messages(name, member)) == 1


@pytest.mark.parametrize(
    ("name", "member"),
    [
        ("stop", takes_nothing),
        ("stop", wraps(takes_nothing)(lambda self: takes_nothing(self))),
        ("flush", lambda self, call, fd: self.child.flush(call, fd)),
        ("disconnect", lambda self, other_name, more=1: None),
        ("writev", lambda self, *args: args),
        ("relay", lambda self, fop, call, *args: args),
        ("takes", staticmethod(lambda count: True)),
        ("needs", property(lambda self: frozenset())),
        ("settled", True),
        ("connect", takes_nothing),
    ],
)
def test_compatible_override_is_accepted(name, member):
    assert messages(name, member) == []
