"""The tutorial does what it says: each verb finds the fault planted for it, and the cache is right at the end."""

import re
import sys
from types import ModuleType

import pytest

import volgraph.graph
from tests.support.docs import code_blocks, of_any_number, shown
from tests.support.paths import ROOT
from tests.support.whole_seconds import whole_seconds
from volgraph import testing

PAGE = ROOT / "docs/tutorial.md"
BLOCKS = code_blocks(PAGE)
PROGRAMS = [text for kind, text in BLOCKS if kind == "python"]
FIRST, USE, LIKE, FORGETS, CHECK, FORGETS_AFTERWARDS, TRIES_AGAIN, SWEEP, HUNT, LAST, TESTS = PROGRAMS
USED, LIKED, CHECKED, SWEPT, HUNTED = (text for kind, text in BLOCKS if kind == "text")


@pytest.fixture
def names(monkeypatch):
    """The names that the examples share, and the module cached.py of the given texts."""
    module = ModuleType("cached")
    monkeypatch.setitem(sys.modules, "cached", module)

    def written(*parts):
        vars(module).update(FOPS=volgraph.graph.FOPS, FopKind=volgraph.graph.FopKind)
        exec("".join(parts), vars(module))
        return {"Cached": module.Cached, "testing": testing}

    return written


def test_the_first_lines_work(names, capsys):
    exec(USE, names(FIRST))

    assert capsys.readouterr().out == USED


def test_like_a_directory_finds_that_nothing_is_forgotten(names):
    with pytest.raises(AssertionError) as caught:
        exec(LIKE, names(FIRST))

    assert str(caught.value) == LIKED.rstrip()


def test_check_finds_that_it_is_forgotten_too_early(names):
    with pytest.raises(AssertionError) as caught:
        exec(CHECK, names(FIRST, FORGETS))
    assert of_any_number(str(caught.value)) == of_any_number(CHECKED.rstrip())

    cached = names(FIRST, FORGETS_AFTERWARDS)["Cached"]
    kept = testing.check(lambda disk: cached("cached", [disk]))
    assert of_any_number(f"`{kept}`") in of_any_number(PAGE.read_text())


def test_sweep_finds_the_second_write(names, capsys):
    exec(SWEEP, names(FIRST, FORGETS_AFTERWARDS, TRIES_AGAIN))
    assert shown(SWEPT, capsys.readouterr().out)

    exec(SWEEP, names(FIRST, FORGETS_AFTERWARDS))
    assert "broken: nothing" in capsys.readouterr().out


def test_the_scene_of_hunt_is_what_it_shows(names):
    scene = re.search(r"play\('(.*)', ...\)", HUNTED)[1]
    story, mended = (
        testing.play(scene, over_a_mirror(names(*parts)), copies=3) for parts in ((FIRST, FORGETS_AFTERWARDS), (LAST,))
    )

    assert whole_seconds(str(story)) == whole_seconds(HUNTED[: HUNTED.index("\nreplay")])
    assert not mended.wrong


def over_a_mirror(made):
    exec(SWEEP.partition("\n\n\nprint")[0], made)
    return made["over_a_mirror"]


@pytest.mark.soak
def test_hunt_finds_that_clients_do_not_hear_of_each_other(names):
    made = names(FIRST, FORGETS_AFTERWARDS)
    over_a_mirror(made)
    with pytest.raises(testing.Broken) as caught:
        exec(HUNT, made)
    assert whole_seconds(str(caught.value)) == whole_seconds(HUNTED.rstrip())


@pytest.mark.soak
@pytest.mark.parametrize("test", re.findall(r"def (test_\w+)", TESTS))
def test_at_the_end_the_cache_is_right(names, test):
    made = names(LAST)
    exec(TESTS, made)
    made[test]()
