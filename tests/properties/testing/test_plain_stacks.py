"""Stacks without options keep the strict guarantees. A guarded one may fail a call, but gives no wrong result."""

import pytest

from tests.support.kit.shrinking import no_shrinking as no_shrinking
from tests.support.rules import blame_mirror
from volgraph.testing import CheckFailed, check_consistency
from volgraph.testing.simulation import stage
from volgraph.translators import Afr, Unify

pytestmark = pytest.mark.usefixtures("no_shrinking")

# Each stack is built from its sites, which are lists of disks.


def flat(sites):
    return Afr("top", [disk for site in sites for disk in site])


def tree(sites):
    return Afr("top", [Afr(f"site-{number}", site) for number, site in enumerate(sites)])


def pool_of_mirrors(sites):
    """Each mirror has one disk at each site."""
    names, *data = (Afr(f"mirror-{number}", row) for number, row in enumerate(zip(*sites, strict=True)))
    return Unify("top", data, namespace=names, scheduler="rr")


def mirror_of_pools(sites):
    pools = (Unify(f"pool-{names.name}", data, namespace=names, scheduler="rr") for names, *data in sites)
    return Afr("top", pools)


def stored(sites):
    """Return a flat mirror in the mode that bricks stored under the blame rules select."""
    mirror = flat(sites)
    mirror.assume_stored()
    return mirror


def opted_out(sites):
    return blame_mirror("top", [disk for (disk,) in sites])


STRICT = {
    "2": (flat, "a b"),
    "3": (flat, "a b c"),
    "4": (flat, "a b c d"),
    "5": (flat, "a b c d e"),
    "2x2": (tree, "ab cd"),
    "3x2": (tree, "ab cd ef"),
    "3x3": (tree, "abc def ghi"),
    "pool-of-mirrors": (pool_of_mirrors, "abc def ghi"),
    "pool-of-pairs": (pool_of_mirrors, "abc def"),
}
GUARDED = {"stored-3": (stored, "a b c"), "mirror-of-pools": (mirror_of_pools, "abc def ghi")}


def check(build, sites, **arguments):
    def factory(disks):
        return build([[disk for disk in disks if disk.name in site] for site in sites.split()])

    return check_consistency(factory, copies=len(sites.replace(" ", "")), **arguments)


# --- the search -------------------------------------------------------------------------------------------------------


def is_dangling_new_file(story):
    """Return whether the violation is EIO from a key of which no change was ever acknowledged."""
    if story.kind != "unreadable":
        return False
    (read,) = story.evidence
    changes = [done for done in story.played.done if done.key == read.key and done.does != "get"]
    return read.error == "EIO" and not any(change.acked for change in changes)


@pytest.mark.nightly
@pytest.mark.parametrize("name", STRICT)
@pytest.mark.parametrize("seed", range(5))
def test_plain_stack_has_no_anomaly_under_all_host_faults(name, seed):
    try:
        stats = check(*STRICT[name], host_faults="all", examples=15, seed=seed)
    except CheckFailed as failure:
        if name.startswith("pool") and is_dangling_new_file(failure.timeline):
            pytest.xfail("a limit of cluster/unify: a new file that was placed on a disk as it failed returns EIO")
        raise
    print(stats)  # shows the counts under `pytest -s`

    assert stats.story.played.strict
    assert not stats.story.played.is_guarded


# --- directed scenes --------------------------------------------------------------------------------------------------
# A, B and C are the sites. FIRST is the first disk of each site, LATER their other disks, and REST all disks but a.

IN_TURN = "0 one put x; 1 A {0}; 6 one put x; 7 A {1}; 7 B {0}; 12 two put x; 13 B {1}; 13 C destroyed"
DIRECTED = {
    # Two sites miss a put in turn, and the third is then destroyed.
    "in-turn": IN_TURN.format("sick", "well"),
    "in-turn-killed": IN_TURN.format("dies", "back"),
    # Only the first disk is online for a put, and is then destroyed.
    "alone": "0 one put x; 1 REST dies; 6 one put x; 7 a destroyed; 7 REST back",
    # Only the first disk of each site takes a put, and a reader then reaches the others.
    "thin": "0 one put x; 1 LATER dies; 6 one put x; 7 FIRST dies; 7 LATER back; 15 two get x; 16 FIRST back",
    # Two clients reach different disks of every site, or different sites.
    "split-leaves": "0 one put x; 1 one loses LATER; 1 two loses FIRST; 2 one put x; 3 two put x",
    "split-sites": "0 one put x; 1 one loses A; 1 two loses B; 1 two loses C; 2 one put x; 3 two put x",
    # A failed put reaches only A. If one read sees it, the next must too.
    "flicker": "0 one put x; 2 one loses B before writev; 2 one loses C before writev; 3 one put x; 3.9 one dies;"
    " 4 two get x; 5 two loses A; 5.5 two get x",
    # Each site misses one change of an entry.
    "removed": "0 one put x; 1 C sick; 2 one replace x; 3 C well; 3 B sick; 4 two replace x; 5 B well; 5 A sick;"
    " 6 one remove x; 7 A well; 7 C sick; 8 two get x",
    # A put reaches A and B, but its record of who missed it reaches only A.
    "half-blamed": "0 one put x; 1 C sick; 2 B sick before fxattrop 2; 2.1 one put x; 4 B well; 4 C well; 4 A sick;"
    " 5 two put x; 7 A well; 7 B sick; 8 one get x; 9 one put x; 11 B well; 11 C sick; 12 two get x",
}


def on_sites(scene, sites):
    """Repeat each event that names a group for each of its disks."""
    sites = sites.split()
    later = "".join(site[1:] for site in sites)
    first = "".join(site[0] for site in sites) if later else ""
    groups = dict(zip("ABC", sites, strict=True), FIRST=first, LATER=later, REST="".join(sites)[1:])
    events = []
    for event in scene.split(";"):
        group = next((word for word in event.split() if word in groups), None)
        events += [event.replace(group, disk) for disk in groups[group]] if group else [event]
    return ";".join(events)


@pytest.fixture
def play(monkeypatch):
    monkeypatch.setattr(stage, "SETTLE_SECONDS", 15.0)  # no link is silent in these scenes
    return lambda build, sites, scene: check(build, sites, replay=on_sites(DIRECTED[scene], sites)).story.played


@pytest.mark.parametrize("scene", DIRECTED)
@pytest.mark.parametrize("name", ["3", "3x2"])
def test_strict_stack_is_correct_and_readable_after_directed_scene(name, scene, play):
    played = play(*STRICT[name], scene)

    assert played.strict
    assert played.done[-1].acked


@pytest.mark.parametrize("scene", DIRECTED)
@pytest.mark.parametrize("name", GUARDED)
def test_guarded_stack_gives_no_wrong_result_in_directed_scene(name, scene, play):
    played = play(*GUARDED[name], scene)

    assert played.strict
    assert played.is_guarded
    assert played.done[0].acked


def test_mirror_that_opts_out_may_not_fail_like_a_guarded_one(play):
    with pytest.raises(CheckFailed, match="cannot be read from the remaining disks: EIO"):
        play(opted_out, "a b c", "in-turn")


def test_mirror_keeps_its_place_in_a_new_pool_after_a_power_loss(monkeypatch):
    monkeypatch.setattr(stage, "SETTLE_SECONDS", 15.0)
    scene = "0.001 one replace x; 0.255 C power torn; 5 C back; 14 two replace x; 15 two replace x; 16 one get x"

    played = check(*STRICT["pool-of-mirrors"], replay=on_sites(scene, "adg beh cfi")).story.played

    assert all(each.acked for each in played.done[-4:])


@pytest.mark.nightly
def test_new_file_dangles_in_a_pool_of_plain_disks_after_a_power_loss():
    def pool(disks):
        return Unify("top", disks[1:], namespace=disks[0], scheduler="rr")

    with pytest.raises(CheckFailed) as caught:
        check_consistency(pool, copies=3, replay="0 one put x; 5 c power after mkdir; 5.001 two replace f/v")

    assert is_dangling_new_file(caught.value.timeline)
