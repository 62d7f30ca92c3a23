"""The search learns a stack's commit points, and writes scenes that both stages play alike."""

import gc
import random
from functools import partial
from itertools import islice

import pytest

from tests.proofs import logged
from tests.proofs.quorum_bugs import replicator
from tests.support.cases import nightly
from tests.support.kit.shrinking import no_shrinking as no_shrinking
from tests.support.rules import blame_mirror
from tests.support.simulation.quorum import Quorum
from volgraph import Translator
from volgraph.testing import CheckFailed, check_consistency, check_replicator
from volgraph.testing.simulation import direct
from volgraph.testing.simulation.consistency import Subject
from volgraph.testing.simulation.direct import DirectStage
from volgraph.testing.simulation.places import PlaceMap, Sampler
from volgraph.testing.simulation.scene import OPERATIONS, PARTIAL_LOSSES, TRIGGERED, read, text_of
from volgraph.testing.simulation.stage import Stage
from volgraph.testing.simulation.stores import Files
from volgraph.testing.simulation.walks import SURVEYS, Walk
from volgraph.translators import Afr

HOST_FAULTS = "failed-fop", "failed-sync"
plain = partial(Afr, "mirror")


def walked(factory, numbers, copies=3, seed=0, store=None, host_faults=HOST_FAULTS):
    """Return the subject, what the search has learned, and the stories of some walks."""
    subject, rng = Subject.of(factory, store, copies, 2, host_faults), random.Random(seed)
    place_map = PlaceMap(Sampler(rng))
    return (
        subject,
        place_map,
        [subject.play(Walk(rng, subject.cast, place_map, number), DirectStage) for number in numbers],
    )


def outcomes(story):
    """A walk pads the numbers of its values with zeros, because it cannot know how many there will be."""
    return [
        (done.client, done.does, done.key, done.error, done.is_corrupt, [value.replace("0", "") for value in values])
        for done in story.played.done
        for values in [done.earlier if done.is_corrupt else done.contents]
    ]


@pytest.mark.parametrize(
    ("factory", "copies", "numbers", "share"),
    [
        pytest.param(lambda disks: disks[0], 1, range(6, 12), 1, id="disk"),
        pytest.param(replicator(), 3, range(3, 7), 1, id="quorum"),
        pytest.param(logged.factory, 3, range(2, 30), 1, id="logged", marks=pytest.mark.nightly),
        pytest.param(plain, 3, range(3, 6), 0.9, id="strict"),
        pytest.param(plain, 2, range(3, 7), 0.9, id="pair"),
    ],
)
def test_both_stages_give_a_walk_the_same_outcomes(factory, copies, numbers, share):
    """A mirror's calls in the background depend on the timing, so a fault that counts calls may hit another one."""
    subject, _, stories = walked(factory, numbers, copies)
    expected = [each for story in stories for each in outcomes(story)]

    assert any(line.trigger for story in stories for line in story.played.faults)
    assert all(read(text_of(story.scene), copies) == story.scene for story in stories)
    for stage in (DirectStage, Stage):
        found = [each for story in stories for each in outcomes(subject.play(story.scene, stage))]
        differences = [(one, other) for one, other in zip(expected, found, strict=True) if one != other]
        assert len(differences) <= (1 - share) * len(expected), differences


def test_direct_stage_needs_a_fraction_of_the_work():
    subject = Subject.of(replicator(), None, 3, 2, ())
    scene = read("; ".join(f"{number} one put x" for number in range(20)), 3)

    assert 2 * subject.play(scene, DirectStage).work < subject.play(scene).work


@pytest.mark.parametrize(
    ("factory", "fops"),
    [(replicator(), {"rename"}), (logged.factory, {"setxattr"}), (plain, {"writev", "rename", "unlink"})],
    ids=["quorum", "logged", "strict"],
)
def test_survey_finds_the_commit_points(factory, fops):
    _, place_map, _ = walked(factory, SURVEYS[:1])

    assert {fop for fop, *_ in place_map.commits} == fops


@pytest.mark.nightly
def test_walks_use_the_whole_vocabulary():
    _, place_map, stories = walked(lambda disks: disks[0], range(130), copies=1)

    lines = [line for story in stories for line in story.scene]
    waiting = {(line.trigger.when, line.does) for line in lines if line.trigger}
    assert waiting == {(when, does) for when, faults in TRIGGERED.items() for does in faults}
    assert {line.trigger.fop for line in lines if line.trigger} >= place_map.calls.keys() - {
        "readdir"
    }  # only rmdir lists
    assert {line.does for line in lines} >= {*OPERATIONS, "retries", "short", "evicts", "full", "clock"}
    assert {line.what for line in lines if line.does == "power"} == {"", *PARTIAL_LOSSES}


def test_walks_without_host_faults_fail_no_single_call():
    _, _, stories = walked(lambda disks: disks[0], [8] * 15, copies=1, host_faults=())

    lines = [line for story in stories for line in story.scene]
    assert {line.does for line in lines}.isdisjoint({"fails", "short", "clock"})
    assert {line.does for line in lines if line.trigger}.isdisjoint({"sick"})
    assert any(line.trigger for line in lines)


def tree(disks):
    return Afr("top", [Afr(f"site{at}", disks[at : at + 2]) for at in (0, 2, 4)])


@pytest.mark.parametrize(
    ("factory", "copies", "sizes"), [(partial(blame_mirror, "mirror"), 3, {0}), (plain, 3, {1}), (tree, 6, {1, 2})]
)
def test_walks_destroy_one_subtree_and_only_if_strict_or_guarded(factory, copies, sizes):
    _, _, stories = walked(factory, [1] * 5, copies)

    assert {sum(line.does == "destroyed" for line in story.scene) for story in stories} == sizes


def test_violation_that_only_the_direct_stage_shows_is_not_reported(monkeypatch):
    class Forgetful(DirectStage):
        async def recover(self):
            await super().recover()
            for host in self.hosts.values():
                host.store.root.names.clear()

    monkeypatch.setattr("volgraph.testing.simulation.consistency.DirectStage", Forgetful)
    subject = Subject.of(None, Files, 1, 1, ())

    assert subject.play(read("0 one put x", 1), Forgetful).wrong
    assert not any(story.wrong for story in islice(subject.stories(0), 4))


class CrashesLater(Translator):
    async def writev(self, *args):
        try:
            return await self.child.writev(*args)
        except OSError:
            self.tasks.start_daemon(self.clean_up())
            raise

    async def clean_up(self):
        await self.seams.clock.sleep(3)
        raise LookupError("a bug")


def test_error_in_the_background_ends_the_search():
    with pytest.raises(LookupError, match="a bug"):
        check_consistency(lambda disks: CrashesLater("crashes", disks), copies=1, examples=4, seed=1)


def test_walks_that_end_early_cause_a_warning(monkeypatch):
    monkeypatch.setattr(Walk, "_episode", lambda walk: {}["a bug of the search"])
    monkeypatch.setattr("volgraph.testing.simulation.consistency.WORK_PER_EXAMPLE", 1000)

    with pytest.warns(UserWarning, match="scenes ended early.*KeyError"):
        check_consistency(store=Files, copies=1, examples=1)


def test_retry_loop_without_a_pause_lets_time_pass(monkeypatch):
    class Retries(Files):
        async def put(self, key, value):
            while True:
                try:
                    return await super().put(key, value)
                except OSError:
                    pass

    monkeypatch.setattr(direct, "BURST_MAX", 20)
    story = Subject.of(None, Retries, 1, 1, ()).play(read("0 a sick; 1 one put x; 1.1 a well", 1), DirectStage)

    assert story.played.done[0].acked


def test_sampler_draws_a_series_as_often_as_its_probability_says():
    sampler, hits = Sampler(random.Random(0)), 0
    for _ in range(1000):
        sampler.begin_series()
        hits += sampler.happens(0.5) and sampler.happens(0.2) and sampler.happens(0.3)

    assert 28 <= hits <= 32


def test_search_is_repeatable_and_leaves_the_collector_alone():
    settings = gc.isenabled(), gc.get_threshold()

    first, second = (check_consistency(store=Quorum, copies=3, examples=1, seed=3) for _ in range(2))

    assert (first, first.story.replay) == (second, second.story.replay)
    assert (gc.isenabled(), gc.get_threshold()) == settings


@pytest.mark.usefixtures("no_shrinking")
@pytest.mark.parametrize("bug", ["UnsyncedInstall", "CacheByIndex", nightly("OldTermDecides")])
def test_default_check_finds_a_bug_in_the_repair_of_a_log(bug):
    with pytest.raises(CheckFailed) as caught:
        check_replicator(logged.BUGS[bug])

    assert check_replicator(logged.factory, replay=caught.value.replay).passed
