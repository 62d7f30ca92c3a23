"""An argument of the wrong kind is an error that says what to write."""

import re

import pytest

import volgraph
from volgraph import Translator
from volgraph.translators import Afr, Memory, Unify

OWN = "volume a\n  type storage/memory\nend-volume\nvolume b\n  type my/own\n  subvolumes a\nend-volume\n"


class Mine(Translator):
    pass


@pytest.mark.parametrize(
    ("types", "said"),
    [
        ({"my/own": "module:Mine"}, "write {'my/own': MyClass}, not 'module:Mine'"),
        ({"my/own": int}, "write {'my/own': MyClass}, not <class 'int'>"),
        ([Mine], "write {'my/type': MyClass}, not [<class"),
        (Mine, "write {'my/type': MyClass}, not <class"),
    ],
)
def test_types_that_are_no_classes(types, said):
    with pytest.raises(TypeError, match=re.escape(said)), volgraph.open_sync(OWN, types=types):
        pass


@pytest.mark.parametrize("child", ["a", Memory, None])
def test_a_child_that_is_no_translator(child):
    said = f"expected a translator, such as Memory('a'), not {child!r}"[:70]
    with pytest.raises(TypeError, match=re.escape(said)):
        Afr("mirror", [child, child])
    with pytest.raises(TypeError, match=re.escape(said)):
        Unify("all", [Memory("b")], namespace=child)


@pytest.mark.parametrize("children", ["a", Memory, Memory("a"), None])
def test_children_that_stand_in_no_list(children):
    with pytest.raises(TypeError, match=r"write \[child\]"):
        Afr("mirror", children)


@pytest.mark.parametrize("source", [Memory, [Memory("a")], None])
def test_a_volume_of_neither_a_spec_nor_a_translator(source):
    with pytest.raises(TypeError, match="a volume is opened from a spec, or from a translator such as"):
        volgraph.connect_sync(source)


def test_params_that_have_no_names():
    with pytest.raises(TypeError, match=r"write {'dir': '/srv'}, not "):
        volgraph.parse(OWN, params=["dir=/srv"])


@pytest.mark.parametrize("wait", ["soon", [30], float("nan")])
def test_a_wait_that_is_no_number(wait):
    with pytest.raises(TypeError, match=r"wait is a number of seconds: write 30, not "):
        volgraph.connect_sync(OWN.split("volume b")[0], wait=wait)


def test_a_text_that_was_not_parsed():
    with pytest.raises(TypeError, match="link expects a Spec from `parse` or `load`, not 'volume a"):
        volgraph.link(OWN)
