"""The examples of docs/guide/testing-kit.md and docs/reference/checks.md run, and fail as those pages show."""

import errno
import sys
from types import ModuleType

import pytest

from examples.plugin_mirror import Backup
from examples.quota import Quota
from tests.support.commands import shell
from tests.support.docs import code_blocks, contains_excerpt
from tests.support.paths import ROOT
from volgraph import testing
from volgraph.testing.translator import STAGES
from volgraph.translators import Afr

BLOCKS = code_blocks("docs/guide/testing-kit.md") + code_blocks("docs/reference/checks.md")


def block(containing):
    (found,) = (text for _, text in BLOCKS if containing in text)
    return found


CACHE, TESTS = block("class Cached"), block("def test_translator")
STALE_CACHE = CACHE.replace("offset, version", "offset")
DIFFERENCE = block("the stack returned")


@pytest.fixture
def load(monkeypatch):
    """A function that imports the page's tests with a version of the cache, and returns their names."""

    def run(cache):
        monkeypatch.setitem(sys.modules, "cached", ModuleType("cached"))
        exec(cache, vars(sys.modules["cached"]))
        names = {"__name__": "test_cached"}
        exec(TESTS, names)
        return names

    return run


def over_mirror(names):
    return lambda bricks: names["over_child"](Afr("mirror", bricks))


@pytest.mark.usefixtures("example_stages")
def test_example_cache_passes_its_documented_test(load):
    load(CACHE)["test_translator"]()


@pytest.mark.parametrize("examples", [1, pytest.param(20, marks=pytest.mark.soak)])
def test_example_cache_passes_the_replication_checks(load, examples):
    names = load(CACHE)
    tree = testing.node(names["Cached"], testing.afr("mirror", *map(testing.brick, "abc")))

    testing.check_faults(over_mirror(names), testing.WRITEV, faults_max=1)
    testing.check_consistency(over_mirror(names), copies=3, examples=examples)
    testing.check_simulation(tree, examples=examples)


def test_pytest_reports_the_stale_cache(tmp_path, example_stages):
    (tmp_path / "cached.py").write_text(STALE_CACHE)
    (tmp_path / "test_cached.py").write_text(TESTS)
    command, _, report = block("$ pytest").removeprefix("$ ").partition("\n")
    output = shell(
        f"PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 {command} -p volgraph.testing.plugin {example_stages} || true", tmp_path
    )

    assert contains_excerpt(report, output), output


def replayed(report, arguments, names):
    """Return what the last line of a report raises, with these arguments in place of the dots."""
    call = report.rpartition("replay: ")[2].replace("...", arguments, 1)
    with pytest.raises(testing.CheckFailed) as caught:
        eval(f"testing.{call}", names)
    return f"{caught.value}\n"


def test_documented_directory_comparison_failure_replays(load):
    assert replayed(DIFFERENCE, "over_child", load(STALE_CACHE)) == DIFFERENCE


def test_consistency_search_finds_the_stale_cache(load):
    with pytest.raises(testing.CheckFailed, match=r"read x1 .* although 'put x2' was acknowledged"):
        testing.check_consistency(over_mirror(load(STALE_CACHE)), copies=3, examples=20)


@pytest.mark.parametrize(
    ("program", "output"),
    [("class Retry", "replay: check_faults"), ("class NoXdata", "no-resurrection")],
)
def test_buggy_examples_fail_with_documented_reports(program, output):
    with pytest.raises(testing.CheckFailed) as caught:
        exec(block(program), {"__name__": "page"})

    assert contains_excerpt(block(output), str(caught.value))


def test_scratch_example_skips_only_its_declared_contract():
    names = {"__name__": "page"}
    exec(block("class Scratch"), names)

    result = testing.check_conformance(lambda child: names["Scratch"]("scratch", [child]), examples=1)
    assert result.left_out == names["Scratch"].changed_contracts


def test_reference_lists_every_stage():
    page = (ROOT / "docs/reference/checks.md").read_text()

    assert [stage for stage in STAGES if f"`{stage}`" not in page] == []


@pytest.mark.parametrize(("page", "name"), [("guide/tutorial", "Audit"), ("reference/checks", "Scratch")])
@pytest.mark.usefixtures("example_stages")
def test_guide_translators_pass_check_translator(page, name):
    """The other pages call `check_translator` themselves."""
    names = {"__name__": "page"}
    program = next(text for _, text in code_blocks(f"docs/{page}.md") if f"class {name}(" in text)
    imports, definition, *_ = program.split("\n\n\n")
    exec(f"{imports}\n{definition}", names)

    assert not testing.check_translator(lambda child: names[name]("example", [child]), examples=1).left_out


@pytest.mark.nightly
def test_quota_example_passes_although_it_fills_up():
    testing.check_translator(lambda child: Quota("q", [child], limit="1MB"), allowed_errors=[errno.EDQUOT], examples=1)


@pytest.mark.usefixtures("example_stages")
def test_mirror_example_passes_check_translator():
    testing.check_translator(lambda children: Backup("backup", children), children=2, examples=1)
