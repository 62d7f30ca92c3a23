"""`Afr.recommended` sets `strict-writes`, and nothing else."""

import pytest

import volgraph
from volgraph.translators import Afr, Client, Memory


def client(name):
    return Client(name, remote_host=f"{name}.example", remote_subvolume="brick")


def test_only_strict_writes_is_saved():
    spec = volgraph.to_spec(Afr.recommended("mirror", map(client, "abc")))

    assert spec.volumes["mirror"].option_map == {"strict-writes": "on"}


def test_keywords_add_options():
    mirror = Afr.recommended("mirror", map(client, "abcde"), laggard_timeout=5, quorum_wait=60)

    assert (mirror.is_strict, mirror.mode.laggard_timeout, mirror.quorum_wait) == (True, 5, 60)
    assert len(mirror.children) == 5


def test_tree_of_two_sites_is_strict():
    assert Afr.recommended("top", [Afr(site, map(Memory, site)) for site in ("ab", "cd")]).is_strict


def test_subclass_builds_its_own_class():
    class Own(Afr):
        pass

    assert type(Own.recommended("mirror", map(Memory, "abc"))) is Own


def test_pair_is_strict_and_has_a_tiebreaker():
    mode = Afr.recommended("mirror", map(Memory, "ab")).mode

    assert (mode.is_strict, mode.has_tiebreaker, mode.may_fall_back) == (True, True, False)


def test_mirror_without_replicas_is_refused():
    with pytest.raises(volgraph.SpecError, match="at least 1 subvolume"):
        volgraph.to_spec(Afr.recommended("mirror", []))


@pytest.mark.parametrize("children", ["abc", Memory("a"), ["a", "b", "c"]], ids=["text", "node", "names"])
def test_children_must_be_a_list_of_translators(children):
    with pytest.raises(TypeError):
        Afr.recommended("mirror", children)
