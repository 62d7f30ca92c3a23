"""`Afr.recommended` sets existing options, and nothing else."""

import pytest

import volgraph
from tests.support.mirrors import recommended_memory_mirror
from tests.support.paths import ROOT
from tests.support.rules import blame_mirror
from volgraph.translators import Afr, Client, Memory, Trace
from volgraph.volspec import load

LOCAL = {"strict-writes": "on", "strict-reads": "on"}
SERVED = LOCAL | {"laggard-timeout": "2"}


def client(name):
    return Client(name, remote_host=f"{name}.example", remote_subvolume="brick")


def options_of(mirror):
    return volgraph.to_spec(mirror).volumes["mirror"].option_map


def test_local_replicas_get_no_laggard_timeout():
    assert options_of(recommended_memory_mirror()) == LOCAL


def test_one_served_replica_below_a_filter_adds_the_laggard_timeout():
    assert options_of(Afr.recommended("mirror", [Memory("a"), Memory("b"), Trace("log", [client("c")])])) == SERVED


def test_keywords_add_and_override_options():
    mirror = Afr.recommended("mirror", map(client, "abcde"), laggard_timeout=5, quorum_wait=60)

    assert (mirror.strict_writes, mirror.strict_reads, mirror.laggard_timeout, mirror.quorum_wait) == (
        True,
        True,
        5,
        60,
    )
    assert len(mirror.children) == 5


def test_plain_constructor_sets_no_option():
    assert options_of(blame_mirror("mirror", list(map(client, "abc")))) == {}


def test_subclass_builds_its_own_class():
    class Own(Afr):
        pass

    assert type(Own.recommended("mirror", map(Memory, "abc"))) is Own


@pytest.mark.parametrize("replicas", ["", "a", "ab"])
def test_fewer_than_three_replicas_are_refused(replicas):
    with pytest.raises(ValueError, match="at least 3"):
        recommended_memory_mirror(replicas)


@pytest.mark.parametrize("children", ["abc", Memory("a"), ["a", "b", "c"]], ids=["text", "node", "names"])
def test_children_must_be_a_list_of_translators(children):
    with pytest.raises(TypeError):
        Afr.recommended("mirror", children)


@pytest.mark.parametrize("name", ["three-servers.vol", "client-side-afr.vol"])
def test_examples_with_three_servers_are_recommended_mirrors(name):
    assert load(ROOT / "examples" / name).volumes["mirror"].option_map == SERVED
