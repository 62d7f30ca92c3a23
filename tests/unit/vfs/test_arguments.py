"""An argument of the wrong type raises a TypeError that shows the correct form."""

import re

import pytest

import volgraph
from volgraph import Translator
from volgraph.translators import Afr, Memory, Unify

OWN = "volume a\n  type storage/memory\nend-volume\nvolume b\n  type my/own\n  subvolumes a\nend-volume\n"


class Mine(Translator):
    pass


@pytest.mark.parametrize(
    ("types", "message"),
    [
        ({"my/own": "module:Mine"}, "write {'my/own': MyClass}, not 'module:Mine'"),
        ({"my/own": int}, "write {'my/own': MyClass}, not <class 'int'>"),
        ([Mine], "write {'my/type': MyClass}, not [<class"),
        (Mine, "write {'my/type': MyClass}, not <class"),
    ],
)
def test_types_must_map_names_to_translator_classes(types, message):
    with pytest.raises(TypeError, match=re.escape(message)), volgraph.open_sync(OWN, types=types):
        pass


@pytest.mark.parametrize("child", ["a", Memory, None])
def test_non_translator_child_is_rejected(child):
    message = f"expected a translator, such as Memory('a'), not {child!r}"[:70]
    with pytest.raises(TypeError, match=re.escape(message)):
        Afr("mirror", [child, child])
    with pytest.raises(TypeError, match=re.escape(message)):
        Unify("all", [Memory("b")], namespace=child)


@pytest.mark.parametrize("children", ["a", Memory, Memory("a"), None])
def test_children_must_be_given_as_list(children):
    with pytest.raises(TypeError, match=r"write \[child\]"):
        Afr("mirror", children)


@pytest.mark.parametrize("source", [Memory, [Memory("a")], None])
def test_volume_source_must_be_spec_or_translator(source):
    with pytest.raises(TypeError, match="a volume is opened from a spec, or from a translator such as"):
        volgraph.connect_sync(source)


def test_params_must_be_mapping():
    with pytest.raises(TypeError, match=r"write {'dir': '/srv'}, not "):
        volgraph.parse(OWN, params=["dir=/srv"])


@pytest.mark.parametrize("wait", ["soon", [30], float("nan")])
def test_non_numeric_wait_is_rejected(wait):
    with pytest.raises(TypeError, match=r"wait is a number of seconds: write 30, not "):
        volgraph.connect_sync(OWN.split("volume b")[0], wait=wait)


def test_link_rejects_unparsed_text():
    with pytest.raises(TypeError, match="link expects a Spec from `parse` or `load`, not a str"):
        volgraph.link(OWN)
