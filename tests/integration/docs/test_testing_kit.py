"""The examples of docs/guide/testing-kit.md run, and the kit reports the failures that the page shows."""

import re
import sys
from types import ModuleType

import pytest

from tests.support.docs import code_blocks, of_any_number, shown
from tests.support.whole_seconds import whole_seconds
from volgraph import testing

BLOCKS = code_blocks("docs/guide/testing-kit.md")


def block(containing):
    (found,) = (text for _, text in BLOCKS if containing in text)
    return found


CACHE, TESTS = block("class Cached"), block("def test_contracts")
STALE_CACHE = CACHE.replace("offset, version", "offset")
SHORT_TESTS = re.sub(r"\b(scenes|max_examples)=\d+", r"\1=2", re.sub(r"steps=\d+", "steps=50", TESTS))
DIFFERENCE, TIMELINE = block("the stack answered"), block("was acknowledged at")


@pytest.fixture
def load(monkeypatch):
    """A function that imports the page's tests with a version of the cache, and returns their names."""

    def run(cache, tests=TESTS):
        monkeypatch.setitem(sys.modules, "cached", ModuleType("cached"))
        exec(cache, vars(sys.modules["cached"]))
        names = {"__name__": "test_cached"}
        exec(tests, names)
        return names

    return run


@pytest.mark.parametrize(
    "tests", [pytest.param(SHORT_TESTS, id="short"), pytest.param(TESTS, id="as shown", marks=pytest.mark.soak)]
)
@pytest.mark.parametrize("name", re.findall(r"def (test_\w+)", TESTS))
def test_the_cache_passes(load, name, tests):
    load(CACHE, tests)[name]()


def test_check_reports_the_stale_cache(load):
    with pytest.raises(AssertionError) as caught:
        load(STALE_CACHE)["test_contracts"]()

    assert shown(of_any_number(block("contracts are broken")), of_any_number(str(caught.value)))


def test_the_steps_of_like_a_directory_replay(load):
    difference, _, call = DIFFERENCE.split("\n\n")
    with pytest.raises(AssertionError) as caught:
        exec(call.replace("brick=brick, ", ""), {"testing": testing, "factory": load(STALE_CACHE)["over_brick"]})

    assert str(caught.value) == difference


def test_the_scene_of_hunt_replays(load):
    timeline, _, call = TIMELINE.partition("\nreplay: ")
    scene = re.search("'(.*)'", call)[1]

    story = testing.play(scene, load(STALE_CACHE)["over_mirror"], copies=3)
    assert whole_seconds(str(story)) == whole_seconds(timeline)
    assert not testing.play(scene, load(CACHE)["over_mirror"], copies=3).wrong


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "report"),
    [("test_like_a_directory", DIFFERENCE), ("test_acknowledged_writes", TIMELINE)],
    ids=["like_a_directory", "hunt"],
)
def test_the_searches_find_the_stale_cache(load, name, report):
    with pytest.raises(AssertionError) as caught:
        load(STALE_CACHE)[name]()

    assert whole_seconds(str(caught.value)) == whole_seconds(report.rstrip())


@pytest.mark.parametrize(("program", "output"), [("class Retry", "replay: sweep"), ("print(play", "cannot be read")])
def test_the_programs_print_what_is_shown(capsys, program, output):
    exec(block(program), {"__name__": "page"})

    assert shown(block(output), capsys.readouterr().out)
