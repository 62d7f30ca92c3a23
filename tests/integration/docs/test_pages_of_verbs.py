"""The pages of `check`, `like_a_directory` and `sweep` show what is printed."""

import asyncio
import re
import sys
from types import ModuleType

import pytest

from tests.support.docs import code_blocks, of_any_number, shown
from volgraph import Translator, testing


def blocks_of(page, monkeypatch):
    """The first block is a module, the other ones use it; then what is printed."""
    blocks = code_blocks(f"docs/{page}")
    module, *programs = (text for kind, text in blocks if kind == "python")
    (told,) = (text for kind, text in blocks if kind == "text")
    name = re.match(r"# (\w+)\.py\n", module)[1]
    monkeypatch.setitem(sys.modules, name, ModuleType(name))
    exec(module, vars(sys.modules[name]))
    return programs, told


def test_check_tells_what_its_page_shows(monkeypatch):
    (program,), told = blocks_of("check.md", monkeypatch)
    with pytest.raises(AssertionError) as caught:
        exec(program, {})

    assert shown(of_any_number(told), of_any_number(str(caught.value)))


def test_like_a_directory_finds_the_fault_of_its_page_whose_steps_can_be_made_again(monkeypatch):
    (program,), told = blocks_of("like-a-directory.md", monkeypatch)
    with pytest.raises(AssertionError, match=r"^[(]'rename', .* the stack answered E\w+, a directory \w+"):
        exec(program, {})

    difference, _, again = told.partition("\n\nTo do it again, with the same factory and brick:\n\n")
    careful = sys.modules["careful"].Careful
    names = {"testing": testing, "factory": lambda disk: careful("careful", [disk])}
    with pytest.raises(AssertionError) as caught:
        exec(again.replace("brick=brick, ", ""), names)
    assert str(caught.value) == difference


def test_sweep_prints_what_its_page_shows(monkeypatch, capsys):
    (program, test), told = blocks_of("sweep.md", monkeypatch)
    names = {}
    exec(program + test, names)

    assert shown(told, capsys.readouterr().out)
    with pytest.raises(AssertionError):
        names["test_a_pair_bears_every_fault"]()


def test_a_translator_that_needs_an_event_loop_is_told_where_to_go():
    class Waits(Translator):
        async def relay(self, fop, *args):
            async with asyncio.timeout(1):
                return await super().relay(fop, *args)

    with pytest.raises(RuntimeError) as caught:
        testing.sweep(lambda disks: Waits("waits", disks), copies=1)

    assert "try what needs asyncio or anyio by hunt()" in caught.value.__notes__[0]
