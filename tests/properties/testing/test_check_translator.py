"""`check_translator` accepts correct plugins, finds planted bugs with its defaults, and honours declarations."""

import errno
import re
from functools import partial

import pytest

from tests.proofs import plugin_bugs
from tests.support.cases import nightly, soak, soak_except
from tests.support.kit.plugins import CORRECT, Cache, Compressor, NoCase, Store, Stripe, WriteOnce, arguments
from tests.support.kit.shrinking import no_shrinking as no_shrinking
from tests.support.rules import blame_mirror
from tests.support.storage.unprivileged import run_unprivileged, user_directory
from volgraph import Translator, fail, testing
from volgraph.graph import Capability, Placement
from volgraph.testing import CheckFailed, _options, check_translator
from volgraph.testing.conformance import contracts
from volgraph.testing.translator import STAGES
from volgraph.translators import Shard
from volgraph.translators.base import ChangeHook

STRICT_REPLICA = {"leg-strict", "served-strict"}
LEFT_OUT = {
    NoCase: {"leg", "served", *STRICT_REPLICA},
    Store: STRICT_REPLICA,
    Stripe: {"above-trash", "above-follower", *STRICT_REPLICA},
}


def over(cls, **options):
    return lambda child: cls("plugin", [child], **options)


def failure(*args, **kwargs):
    with pytest.raises(CheckFailed) as caught:
        check_translator(*args, **kwargs)
    return caught.value


@pytest.mark.parametrize(("examples", "seed"), [(1, 0), *(soak(4, seed) for seed in range(4))])
@pytest.mark.parametrize("cls", soak_except(CORRECT, ci=[NoCase], nightly=[Compressor, Store, Stripe]))
def test_correct_plugin_passes_translator_check(cls, examples, seed, tmp_path):
    stats = check_translator(**arguments(cls, tmp_path), examples=examples, seed=seed)

    assert stats.left_out.keys() == LEFT_OUT.get(cls, set())
    assert {"contracts", "directory", "two-clients", "below-trash", "below-follower"} <= stats.passed.keys()
    assert cls is Store or {*stats.passed, *stats.left_out} == {*STAGES}


@pytest.mark.usefixtures("no_shrinking")
@pytest.mark.parametrize("cls", plugin_bugs.BUGS)
def test_expected_stage_finds_planted_bug(cls, tmp_path):
    """Run only the stage, or its named contract, with the same cases as in a whole check."""
    stage, name = plugin_bugs.BUGS[cls]
    plugin = arguments(cls, tmp_path)
    is_contract = name in {each.title for each in contracts()}

    found = failure(**plugin, replay=f"{stage}: {name}" if is_contract else stage)

    assert name in found.report
    assert failure(**plugin, replay=found.replay).replay == found.replay


@pytest.mark.nightly
@pytest.mark.usefixtures("no_shrinking")
@pytest.mark.parametrize(
    "cls", [plugin_bugs.CacheIgnoresTruncate, plugin_bugs.StoreNeverCommits, plugin_bugs.FilterHidesTheTrash]
)
def test_defaults_find_planted_bug(cls, tmp_path):
    stage, name = plugin_bugs.BUGS[cls]

    found = failure(**arguments(cls, tmp_path))

    assert found.replay.startswith(f"{stage}:"), found
    assert name in found.report


# --- declarations -----------------------------------------------------------------------------------------------------


class UndeclaredShard(Shard):
    def placement(self):
        return Placement()


@pytest.mark.usefixtures("no_shrinking")
@pytest.mark.parametrize("stage", ["above-itself", "above-trash", "above-follower"])
def test_misbehaving_stack_fails_unless_it_is_declared(stage):
    assert "Placement(" in failure(over(UndeclaredShard, shard_block_size=1 << 19), replay=stage).report
    assert stage in check_translator(over(Shard, shard_block_size=1 << 19), replay=stage).left_out


@pytest.mark.parametrize("capability", [Capability.JOURNAL, Capability.LOCKS])
def test_replica_stage_is_skipped_without_required_capability(capability):
    class Limited(Translator):
        loses = frozenset({capability})

    assert capability.name in check_translator(over(Limited), replay="leg").left_out["leg"]


def test_summary_names_a_plugin_that_turns_off_if_version():
    class Undeclared(Translator):
        async def rename(self, call, old, new):
            return await self.child.rename(call, old, new)

    class Declared(Undeclared):
        def features(self, inherited):
            return inherited.only("conditional_rename")

    replay = "contracts: conditional_rename_replaces_only_the_expected_file"
    off, on = (str(check_translator(over(cls), replay=replay)) for cls in (Undeclared, Declared))

    assert all(words in off for words in ("Undeclared", "if_version", 'inherited.only("conditional_rename")'))
    assert on == "contracts: 1 contract passed"


def test_lost_capability_is_not_compared_with_a_directory():
    class NoLinks(Translator):
        loses = frozenset({Capability.HARD_LINKS})

        async def link(self, *args):
            raise fail(errno.EOPNOTSUPP)

    steps = "directory: [('write_bytes', b'f', b'A'), ('link', b'f', b'g')]"
    assert "link" in check_translator(over(NoLinks), replay=steps).passed["directory"]


def test_cluster_that_may_be_a_mirror_is_reported_as_not_healed(tmp_path):
    class Undeclared(Stripe):
        is_mirror = True

    assert "heal-converges" in check_translator(**arguments(Undeclared, tmp_path), replay="leg: write /f 1").left_out


def test_cipher_is_left_out_without_cryptography(monkeypatch):
    monkeypatch.setattr("volgraph.testing.positions.find_spec", lambda name: None)

    assert "below-cipher" in check_translator(over(Compressor), replay="below-cipher").left_out


# --- arguments and reports --------------------------------------------------------------------------------------------

REFUSED = {
    "unlink_of_last_link_removes_entry_and_object": "contracts: unlink_of_last_link_removes_entry_and_object",
    "unlink": "directory: [('write_bytes', b'f', b'A'), ('unlink', b'f')]",
    "above": "above: write /f 1; unlink /f",
}


@pytest.mark.parametrize(("key", "case"), REFUSED.items(), ids=list(REFUSED))
def test_refusal_fails_unless_it_is_allowed_or_skipped(key, case):
    assert "allowed_errors=[errno.EPERM]" in failure(over(WriteOnce), replay=case, allowed_errors=[errno.EDQUOT]).report
    assert check_translator(over(WriteOnce), replay=case, allowed_errors=[errno.EPERM]).passed
    assert "on purpose" in str(check_translator(over(WriteOnce), replay=case, without={key: "on purpose"}))


@pytest.mark.parametrize(
    "case", ["contracts: rename_replaces_existing_file_or_empty_directory", REFUSED["unlink"], REFUSED["above"]]
)
def test_own_entry_in_the_root_can_be_ignored(case):
    class Logs(ChangeHook):
        async def around(self, change, apply):
            if change.removes:
                await self.files.write_text("/log", change.fop)
            return await apply()

    assert "log" in failure(over(Logs), replay=case).report
    assert check_translator(over(Logs), replay=case, without={"/log": "the last removal"}).passed


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"factory": None}, "nothing to check"),
        ({"factory": over(Stripe)}, "children=2"),
        ({"factory": lambda child: blame_mirror("mirror", [Shard("a", [Shard("b", [child])])])}, "placement rule"),
        ({"children": 0}, "children=0"),
        ({"without": {"two-client": "a typo"}}, "two-clients"),
        ({"without": ["leg"]}, "reason"),
        ({"allowed_errors": errno.EPERM}, "list of errnos"),
        ({"allowed_errors": [PermissionError]}, "list of errnos"),
        ({"replay": "nonsense"}, "nonsense"),
    ],
)
def test_translator_check_rejects_invalid_arguments(given, message):
    with pytest.raises((TypeError, ValueError), match=message):
        check_translator(**{"factory": over(Compressor), **given})


def only(*stages):
    """Return the value of `without` that leaves these stages."""
    return {stage: "not needed" for stage in STAGES if stage not in stages}


@pytest.mark.usefixtures("no_shrinking")
def test_one_run_reports_every_failing_stage_without_the_log_of_outages(caplog):
    failing = ["above", "above-trash", "below-trash"]

    found = failure(over(WriteOnce), without=only(*failing), examples=1)

    assert re.findall(r"^stage (\S+) failed", found.report, re.MULTILINE) == failing
    assert "breaks=[Assumption.WHOLE_FILES]" in found.report
    assert caplog.records == []
    assert found.report.startswith(failure(over(WriteOnce), replay=found.replay).report)


def test_report_only_names_the_stages_if_many_fail(monkeypatch):
    def run(self, stage):
        if stage == "leg":
            raise RuntimeError("a later stage crashes")
        if stage != "above":
            raise CheckFailed(f"the report of {stage}", "case")
        yield "passed"

    monkeypatch.setattr("volgraph.testing.translator._Checks.run", run)

    found = failure(over(Compressor))

    assert found.replay == "contracts: case"
    assert {*re.findall(r"[\w-]+", found.report)} & {*STAGES} == {*STAGES} - {"above"}
    assert found.report.count("the report of contracts") == 1
    assert len(found.report.splitlines()) < 10


def test_command_line_replay_counts_as_one_search(monkeypatch):
    monkeypatch.setattr(_options, "replay", "contracts: read_returns_written_data")
    monkeypatch.setattr(_options, "begun", 0)

    assert list(check_translator(over(Compressor)).passed) == ["contracts"]
    assert (_options.begun, _options.replay) == (1, "contracts: read_returns_written_data")


def test_constructor_hint_appears_only_if_the_restart_loses_data():
    volatile = failure(brick=lambda: Store("db", database=":memory:"), replay="below-trash: write /f 1")
    garbled = failure(over(plugin_bugs.CompressorAssumesThatDataShrinks), replay="above: write /f 200000")

    assert ["as an argument" in each.report for each in (volatile, garbled)] == [True, False]


# --- the underlying checks --------------------------------------------------------------------------------------------


def test_hole_beyond_the_end_may_keep_the_mtime():
    steps = "[('open', 1, b'f', 'xb', 420), ('utime', b'f', 1, 1, True), ('punch', 1, 1, 8192)]"

    assert testing.check_against_directory(over(Compressor), replay=steps).done["punch"] == 1


ORDINARY_USER_CASES = (
    "[('open', 0, b'f', 'xb', 0o444), ('truncate', b'f', 5)]",
    "[('open', 0, b'f', 'xb', 0o4755), ('ftruncate', 0, -1), ('punch', 0, 1, 1)]",
    "[('makedirs', b'd/e'), ('chmod', b'd', 0o400), ('scandir', b'd')]",
    "[('mkdir', b'd', 0o311), ('setxattr', b'd', 'user.a', b'', 0, True)]",
)


@pytest.mark.parametrize("cls", [nightly(Cache), nightly(Compressor), WriteOnce])
def test_directory_stage_passes_for_an_ordinary_user(cls):
    with user_directory() as directory:
        check = partial(check_translator, **arguments(cls, directory), temp_dir=directory)
        check(replay="directory", examples=1)  # loads the modules, which that user may be unable to read

        def run_all():
            return str([check(replay=f"directory: {case}") for case in ("", *ORDINARY_USER_CASES)])

        assert "steps" in run_unprivileged(run_all)


@pytest.mark.usefixtures("no_shrinking")
def test_short_consistency_search_finds_a_cache_that_ignores_other_clients():
    def stack(disks):
        return plugin_bugs.CacheIgnoresOtherClients("cache", [blame_mirror("mirror", disks)])

    with pytest.raises(CheckFailed, match="two read x1"):
        testing.check_consistency(stack, copies=3, examples=6)
