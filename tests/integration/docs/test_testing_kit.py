"""The examples of docs/guide/testing-kit.md run, and the kit reports the failures that the page shows."""

import errno
import re
import sys
from types import ModuleType

import pytest

from examples.plugin_mirror import Backup
from examples.quota import Quota
from tests.support.docs import code_blocks, contains_excerpt, without_contract_count
from tests.support.paths import ROOT
from tests.support.whole_seconds import whole_seconds
from volgraph import testing
from volgraph.testing.translator import STAGES
from volgraph.translators.cluster.afr.mirror.options import no_journal_warning

BLOCKS = code_blocks("docs/guide/testing-kit.md")


def block(containing):
    (found,) = (text for _, text in BLOCKS if containing in text)
    return found


CACHE, TESTS = block("class Cached"), block("def test_translator")
STALE_CACHE = CACHE.replace("offset, version", "offset")
SHORT_TESTS = re.sub(r"\bexamples=\d+", "examples=1", TESTS)
DIFFERENCE, TIMELINE = block("the stack returned"), block("was acknowledged at")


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
def test_example_cache_passes_its_documented_tests(load, name, tests):
    load(CACHE, tests)[name]()


def test_conformance_reports_the_stale_cache(load):
    with pytest.raises(testing.CheckFailed) as caught:
        testing.check_conformance(load(STALE_CACHE)["over_child"])

    assert contains_excerpt(
        without_contract_count(block("contracts are violated")), without_contract_count(str(caught.value))
    )


def replayed(report, arguments, names):
    """Return what the last line of a report raises, with these arguments in place of the dots."""
    call = report.rpartition("replay: ")[2].replace("...", arguments, 1)
    with pytest.raises(testing.CheckFailed) as caught:
        eval(f"testing.{call}", names)
    return f"{caught.value}\n"


def test_documented_directory_comparison_failure_replays(load):
    assert replayed(DIFFERENCE, "over_child", load(STALE_CACHE)) == DIFFERENCE


def test_documented_consistency_failure_replays(load):
    assert whole_seconds(replayed(TIMELINE, "over_mirror, copies=3", load(STALE_CACHE))) == whole_seconds(TIMELINE)


@pytest.mark.soak
@pytest.mark.parametrize("name", ["test_translator", "test_acknowledged_writes"])
def test_searches_find_stale_cache(load, name):
    with pytest.raises(testing.CheckFailed):
        load(STALE_CACHE)[name]()


@pytest.mark.parametrize(
    ("program", "output"),
    [("class Retry", "replay: check_faults"), ("scene = ", "cannot be read"), ("class NoXdata", "no-resurrection")],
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


@pytest.mark.parametrize("argument", ["linearizable=True", "progress=True", "host_faults="])
def test_simulation_example_passes(argument):
    exec(block(argument), {"__name__": "page"})


def test_kit_guide_lists_every_stage():
    page = (ROOT / "docs/guide/testing-kit.md").read_text()

    assert [stage for stage in STAGES if f"`{stage}`" not in page] == []


@pytest.mark.parametrize(("page", "name"), [("quickstart", "Audit"), ("testing-kit", "Scratch")])
def test_guide_translators_pass_check_translator(page, name):
    """The other pages call `check_translator` themselves."""
    names = {"__name__": "page"}
    exec(next(text for _, text in code_blocks(f"docs/guide/{page}.md") if f"class {name}(" in text), names)

    assert not testing.check_translator(lambda child: names[name]("example", [child]), examples=1).left_out


def test_quota_example_passes_although_it_fills_up():
    testing.check_translator(lambda child: Quota("q", [child], limit="1MB"), allowed_errors=[errno.EDQUOT], examples=1)


def test_mirror_example_passes_check_translator():
    testing.check_translator(lambda children: Backup("backup", children), children=2, examples=1)


def test_replica_requirements_example_passes_its_contracts(capsys):
    (_, program), (_, warning) = code_blocks("docs/guide/replica-requirements.md")
    exec(program, {"__name__": "page"})

    assert "contracts passed" in capsys.readouterr().out
    assert warning.strip() == no_journal_warning("b")
