"""The warnings and refusals for strict trees, and for mirrors above strict ones."""

import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import Graph, Translator
from volgraph.spec_checks import nesting_warnings
from volgraph.translators import Afr, Client, Memory, Server

HINT = "list all leaves in one strict mirror"


def clients(*servers):
    return [Client(f"r{n}", remote_host=server, remote_subvolume=f"r{n}") for n, server in enumerate(servers)]


def strict(name):
    return Afr.recommended(name, [Memory(f"{name}{number}") for number in range(3)])


def warnings_of(top):
    return volgraph.link(volgraph.to_spec(top)).warnings


@pytest.mark.parametrize(
    ("hosts", "critical"),
    [("abc", ""), ("aabbcc", ""), ("aabbc", ""), ("aaaabbbcc", ""), ("aab", "a"), ("aabb", "ab"), ("aAabbc", "a")],
)
def test_strict_mirror_warns_once_of_each_site_that_its_majority_needs(hosts, critical):
    found = warnings_of(Afr.recommended("top", clients(*(f"{host}:1" for host in hosts))))

    assert len(found) == len(critical)
    assert all(f"through {host}:1" in warning for host, warning in zip(critical, found, strict=True))


def test_site_is_recognized_below_wrappers():
    wrapped = [Translator(f"over-{each.name}", [each]) for each in clients("a:1", "a:1", "b:1")]

    assert len(Afr.recommended("top", wrapped).warnings()) == 1


@pytest.mark.parametrize(
    "top",
    [
        Afr.recommended("top", clients("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3")),
        strict("top"),
        blame_mirror("top", clients("a:1", "a:1", "b:1")),
        blame_mirror("top", [blame_mirror(name, [Memory(f"{name}1"), Memory(f"{name}2")]) for name in "abc"]),
    ],
    ids=["loopback", "local", "blame", "tree of mirrors"],
)
def test_other_mirrors_get_no_warning(top):
    assert warnings_of(top) == []


def test_only_the_nearest_blame_mirror_above_strict_ones_warns():
    (warning,) = warnings_of(blame_mirror("top", [blame_mirror("middle", [strict("a"), strict("b")]), Memory("c")]))

    assert warning.startswith("volume middle: ")
    assert "(a, b)" in warning
    assert HINT in warning


@pytest.mark.parametrize(
    ("export", "port", "count"),
    [(strict("r0"), 1, 1), (strict("r0"), 2, 0), (strict("other"), 1, 0), (Memory("r0"), 1, 0)],
)
def test_served_strict_mirror_is_matched_by_port_and_name(export, port, count):
    server = Graph(Server("server", [export], listen_port=port))
    top = Graph(blame_mirror("top", [blame_mirror("middle", clients("a:1", "b:1")), Memory("c")]))

    assert [warning.partition(":")[0] for warning in nesting_warnings(top, [server])] == ["volume middle"] * count


def test_refusal_of_strict_over_sites_that_opt_out_hints_at_one_mirror():
    sites = [blame_mirror(name, [Memory(f"{name}1"), Memory(f"{name}2")]) for name in "abc"]
    with pytest.raises(volgraph.SpecError) as raised:
        warnings_of(Afr.recommended("top", sites))

    assert {problem.hint for problem in raised.value.problems} == {HINT}
