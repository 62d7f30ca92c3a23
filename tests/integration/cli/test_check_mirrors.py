"""`volgraph check` says which failures a stack outlives, and when a mirror has weaker rules than a new one."""

import os
import re
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command
from tests.support.init import fill, snapshot, succeeds
from volgraph.cli.tolerance import NEW_BRICKS, SERVED_BRICKS
from volgraph.translators import Afr, Client, Memory, Posix, Server, Trash, Unify

STALE = ", but reads may then be stale"


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def mirror(names, name="m", **options):
    return Afr(name, [Posix(each, directory=each) for each in names], **options)


def tree(*sites):
    return Afr("m", [mirror(site, site) for site in sites])


def pool(*disks, namespace):
    return Unify("pool", disks, namespace=namespace)


def client(name, host=""):
    return Client(name, remote_host=f"{host or name}:24007", remote_subvolume=name)


def outlives(top, *servers):
    specs = [f"{number}.vol" for number in range(len(servers) + 1)]
    for spec, node in zip(specs, (top, *(Server("server", [each]) for each in servers)), strict=True):
        volgraph.to_spec(node).save(spec)
    return claim_of(*specs)


def claim_of(spec, *others):
    """Return what the stack outlives, and then each assumption on its own line."""
    output = succeeds("check", spec, *others)
    return "\n".join(re.findall(rf"(?m)^{re.escape(spec)}: (?:outlives|this assumes that) (.*)", output))


# --- failures ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("top", "claim"),
    [
        (Memory("a"), ""),
        (mirror("ab"), "any one brick"),
        (mirror("ab", quorum_type="fixed", quorum_count=2), "no brick"),
        (mirror("ab", strict_writes=False), "no brick"),
        (mirror("ab", favorite_child_policy="newest"), "no brick"),
        (mirror("ab", quorum_type="none"), "any one brick" + STALE),
        (mirror("ab", quorum_type="auto"), "any one brick except a"),
        (mirror("abc"), "any one brick"),
        (mirror("abc", strict_writes=False), "any one brick" + STALE),
        (mirror("abcd"), "any one brick"),
        (mirror("abcde"), "any 2 bricks"),
        (mirror("abcde", replicate="*:2"), "any one brick"),
        (mirror("abc", replicate="*.tmp:1"), "any one brick except a"),
        (tree("ab", "cd"), "any one brick, and no site"),
        (tree("ab", "cd", "ef"), "any 2 bricks, or any one site"),
        (tree("abc", "de"), "any 2 bricks, or any one site except abc"),
        (pool(mirror("abc"), mirror("def", "n"), namespace=mirror("xyz", "names")), "any one brick"),
        (pool(mirror("ab"), mirror("cd", "n"), namespace=mirror("xy", "names")), "any one brick"),
        (pool(mirror("abc"), Memory("d"), namespace=Memory("names")), "any one brick except d, names"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_claim_follows_from_the_quorums(top, claim):
    assert outlives(top) == claim


def test_claim_about_servers_is_conditional_without_their_specs():
    assert outlives(Afr("m", [*map(client, "abc")])) == f"any one server\n{SERVED_BRICKS}"
    assert outlives(Afr("m", [*map(client, "abc")]), *map(Memory, "abc")) == "any one server"
    assert outlives(client("a")) == ""


def test_pair_over_servers_fails_over_under_conditions():
    claim = outlives(Afr("m", [*map(client, "ab")]), *map(Memory, "ab"))
    assert claim == f"any one server, if its ticket is on a third host\n{NEW_BRICKS}"
    claim = outlives(Afr.recommended("m", [Posix("a", directory="a"), client("b")]), Memory("b"))
    assert claim == "any one brick or server"


def test_pair_needs_both_servers_if_one_exports_no_brick():
    assert outlives(Afr("m", [*map(client, "ab")]), Trash("a", [Memory("a0")]), Memory("b")) == "no server"
    assert "so it needs both replicas" in command("check", "0.vol", "1.vol", "2.vol").stderr


def test_servers_of_one_host_fail_together():
    top = Afr("m", [client("a"), Client("b", remote_host="a:24008", remote_subvolume="b"), Memory("c")])
    assert outlives(top) == f"any one brick or server except a\n{SERVED_BRICKS}"


def test_served_sites_may_have_been_stored_as_a_tree():
    top = Afr("m", [Afr(site, [*map(client, site)]) for site in ("ab", "cd")])
    assert outlives(top, *map(Memory, "abcd")) == f"any one server, and no site\n{NEW_BRICKS}"


def test_pair_of_served_mirrors_needs_its_first_site():
    sites = [Afr(name, [Memory(f"{name}1"), client(f"{name}2")]) for name in "ab"]
    claim = outlives(Afr("m", [*map(client, "ab")]), *sites, Memory("a2"), Memory("b2"))
    assert claim == f"any one server except a, or any one site except a\n{NEW_BRICKS}"


def test_offsite_copy_is_not_needed():
    succeeds("init", "--offsite", "far", "m.vol", *"abc")
    assert claim_of("m.vol") == "any one brick"


# --- weaker rules -----------------------------------------------------------------------------------------------------


def weaker_rules(spec="m.vol"):
    """Return the warnings of weaker rules, and assert that `check` changes nothing."""
    before, done = snapshot(), command("check", spec)
    assert (done.returncode, snapshot()) == (0, before)
    return [line for line in done.stderr.splitlines() if "follows the blame rules" in line]


def save(metadata="auto", **options):
    for name in "abc":
        os.makedirs(name, exist_ok=True)
    bricks = [Posix(name, directory=os.path.abspath(name), metadata=metadata) for name in "abc"]
    volgraph.to_spec(Afr("mirror", bricks, **options)).save("m.vol")


def test_option_that_selects_the_blame_rules_has_a_hint_with_the_spec():
    save(favorite_child_policy="newest")
    (warning,) = weaker_rules()
    assert "favorite-child-policy" in warning
    assert warning.endswith("volgraph convert m.vol")


@pytest.mark.parametrize("metadata", ["auto", "sidecar"])
def test_stored_bricks_are_reported_until_they_are_converted(metadata):
    save(metadata, strict_writes=False)
    succeeds("ls", "m.vol:/")
    assert weaker_rules() == []

    save(metadata)
    (warning,) = weaker_rules()
    assert "stored" in warning
    succeeds(*warning.partition("run: volgraph ")[2].split())
    assert weaker_rules() == []


def test_new_bricks_are_reported_only_if_they_have_files():
    save()
    assert weaker_rules() == []
    fill("b")
    assert ["had files" in warning for warning in weaker_rules()] == [True]


@pytest.mark.parametrize("metadata", ["auto", "sidecar"])
def test_volume_in_use_is_left_alone(metadata):
    save(metadata, strict_writes=False)
    succeeds("ls", "m.vol:/")
    save(metadata)
    with volgraph.open_sync("m.vol") as volume:
        done = command("check", "m.vol")
        volume.write_text("/f", "text")

    has_xattrs = metadata == "auto" and os.geteuid() == 0
    assert (done.returncode, "stored" in done.stderr) == (0, has_xattrs)


def test_stored_tree_is_reported_once_and_has_the_quorums_of_its_sites():
    succeeds("init", "--tree", "--glusterfs-rules", "m.vol", *"abcdefg")
    Path("m.vol").write_text(Path("m.vol").read_text().replace("option strict-writes off", ""))

    assert len(weaker_rules()) == 1
    assert claim_of("m.vol") == "any one brick, or any one site"
    succeeds("convert", "m.vol")
    assert claim_of("m.vol") == "any 3 bricks, or any one site"
