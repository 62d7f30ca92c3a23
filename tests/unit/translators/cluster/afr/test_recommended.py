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


def test_two_sites_of_two_are_enough_replicas():
    assert Afr.recommended("top", [Afr(site, map(Memory, site)) for site in ("ab", "cd")]).is_strict


def test_subclass_builds_its_own_class():
    class Own(Afr):
        pass

    assert type(Own.recommended("mirror", map(Memory, "abc"))) is Own


@pytest.mark.parametrize("replicas", ["", "a", "ab"])
def test_fewer_than_three_replicas_are_refused(replicas):
    with pytest.raises(ValueError, match="at least 3"):
        Afr.recommended("mirror", map(Memory, replicas))


@pytest.mark.parametrize("children", ["abc", Memory("a"), ["a", "b", "c"]], ids=["text", "node", "names"])
def test_children_must_be_a_list_of_translators(children):
    with pytest.raises(TypeError):
        Afr.recommended("mirror", children)
