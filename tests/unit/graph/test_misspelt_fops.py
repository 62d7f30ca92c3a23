"""A method that looks like a misspelt fop causes a warning, because nothing would ever call it."""

import warnings

import pytest

from volgraph import Translator, testing
from volgraph.translators import Memory


def make(times=1, **methods):
    """Make translators of a new class that has these methods."""
    kind = type("Mine", (Translator,), methods)
    for _ in range(times):
        kind("mine", [Memory("disk")])


async def method(self, *args):
    raise PermissionError("no")


@pytest.mark.parametrize(("name", "meant"), [("wirtev", "writev"), ("opne", "open"), ("look_up", "lookup")])
def test_misspelt_fop_warns_once_at_its_definition(name, meant):
    with pytest.warns(UserWarning, match=f"^Mine.{name} is not a fop: did you mean {meant}") as caught:
        make(times=2, **{name: method})

    assert [(each.filename, each.lineno) for each in caught] == [(__file__, method.__code__.co_firstlineno)]


@pytest.mark.slow
def test_conformance_check_reports_misspelt_fop():
    class Mine(Translator):
        async def wirtev(self, *args):
            raise PermissionError("no")

    with pytest.warns(UserWarning, match="wirtev"):
        checked = testing.check_conformance(lambda disk: Mine("mine", [disk]))

    assert str(checked).splitlines()[1:] == ["Mine.wirtev is not a fop: did you mean writev?"]


def test_helper_methods_cause_no_misspelling_warning():
    async def writev(self, *args):
        return await self.write(*args)

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        make(writev=writev, write=method)
        make(start=method, stop=method, relay=method)
        make(heal_all=method, _opne=method, wirtev=lambda self: None)
