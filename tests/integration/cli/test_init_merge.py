"""Joining directories into a mirror never discards the newer version, and never widens access."""

import os
import stat
from pathlib import Path

import pytest

from tests.support.commands import command
from tests.support.init import files_in, fill, succeeds
from volgraph.translators.cluster.afr.mirror.replicas import QUICK_BYTES_MAX
from volgraph.translators.storage import permissions as acl

CURRENT, BACKUP = "one\ntwo\n", "one\ntwo\nrevoked\n"
ENTRIES = [(acl.USER_OBJ, 7), (acl.USER, 5), (acl.GROUP_OBJ, 0), (acl.MASK, 5), (acl.OTHER, 0)]
ONE_READER = acl.packed([acl.AclEntry(tag, rights, 77 if tag == acl.USER else 2**32 - 1) for tag, rights in ENTRIES])
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to change owners")


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def mode_of(path):
    return stat.S_IMODE(os.stat(path).st_mode)


def versions():
    return {text for member in "abcd" for text in files_in(member).values()}


def join():
    """Make `a` and `b` replicas of two mirrors, and accept `b` into the mirror of `a`."""
    succeeds("init", "--glusterfs-rules", "m.vol", "a", "gone")
    succeeds("init", "--glusterfs-rules", "other.vol", "b", "spare")
    Path("m.vol").write_text(Path("m.vol").read_text().replace("directory gone", "directory b"))
    return command("accept", "--join", "m.vol", "gone")


def merge():
    return command("init", "--merge", "m.vol", "a", "b")


def resume():
    Path("m.vol").write_text(succeeds("init", "--dry-run", "m.vol", "a", "gone").replace("gone", "b"))
    return command("init", "--resume", "--merge", "m.vol")


def accept():
    """Replace a replica of the mirror of `a` with `b`, which has never been a brick."""
    succeeds("init", "--glusterfs-rules", "m.vol", "a", "gone")
    Path("m.vol").write_text(Path("m.vol").read_text().replace("directory gone", "directory b"))
    return command("accept", "m.vol", "gone")


def handwrite():
    """Write the spec of a mirror of `a` and `b`, without any of the checks of `init`."""
    bricks = "".join(f"volume {n}\n type storage/posix\n option directory {n}\nend-volume\n" for n in "ab")
    Path("m.vol").write_text(f"{bricks}volume m\n type cluster/afr\n subvolumes a b\nend-volume\n")


def scrub():
    handwrite()
    return command("scrub", "m.vol")


def read_then_scrub():
    handwrite()
    command("cat", "m.vol:/d/log")
    return command("scrub", "m.vol")


def merge_tree():
    return command("init", "--merge", "--tree", "m.vol", "a", "c", "d", "b")


def merge_blame_tree():
    return command("init", "--merge", "--tree", "--glusterfs-rules", "m.vol", "a", "c", "d", "b")


@pytest.mark.parametrize("how", [merge, merge_tree, join])
@pytest.mark.parametrize(("new", "old", "text"), [("a", "b", CURRENT), ("b", "a", CURRENT), ("b", "a", "")])
def test_merge_keeps_newer_file_that_is_prefix_of_older(how, new, old, text):
    fill(new, {"keys": text})
    fill(old, {"keys": BACKUP})
    os.utime(f"{old}/keys", (1e9, 1e9))

    assert "conflict" in how().stdout
    assert versions() >= {text, BACKUP}


def test_newer_prefix_of_a_large_file_survives_a_lookup():
    text = "x" * (QUICK_BYTES_MAX + 1)
    fill("a", {"f": text})
    fill("b", {"f": text + "old"})
    os.utime("b/f", (1e9, 1e9))
    Path("m.vol").write_text(succeeds("init", "--merge", "--dry-run", "m.vol", "a", "b"))

    assert command("cat", "m.vol:/f").returncode == 1
    command("heal", "m.vol")
    assert set(map(len, versions())) == {len(text), len(text) + 3}


@pytest.mark.parametrize("how", [merge, merge_tree, merge_blame_tree, accept, join, scrub, read_then_scrub])
@pytest.mark.parametrize(("old", "new"), ["ab", "ba"])
@pytest.mark.parametrize("text", ["one two", "other"])
def test_merging_newer_file_leaves_other_hard_links_unchanged(how, old, new, text):
    fill(old, {"d/log": "one"})
    os.link(f"{old}/d/log", f"{old}/d/snapshot")
    os.utime(f"{old}/d/log", (1e9, 1e9))
    fill(new, {"d/log": text})

    how()
    succeeds("resolve", "m.vol", "newest")
    succeeds("scrub", "m.vol")
    assert [files_in(member)["d/snapshot"] for member in "ab"] == ["one", "one"]
    assert text in versions()


@pytest.mark.parametrize("how", [merge, accept, scrub])
@pytest.mark.parametrize("mtime", [1e9, 2e9])
def test_equal_hard_links_merge_without_conflict(how, mtime):
    for member, time in (("a", 1e9), ("b", mtime)):
        fill(member, {"f": "one"})
        os.link(f"{member}/f", f"{member}/g")
        os.utime(f"{member}/f", (time, time))

    assert how().returncode == 0
    assert files_in("a") == files_in("b") == {"f": "one", "g": "one"}
    assert all(os.path.samefile(f"{member}/f", f"{member}/g") for member in "ab")


def test_merge_extends_older_file_that_is_prefix_of_newer():
    fill("a", {"log": "one"})
    fill("b", {"log": "one two"})
    os.utime("a/log", (1e9, 1e9))

    assert (merge().returncode, versions()) == (0, {"one two"})


@pytest.mark.parametrize("longest", ["one 3", "one three"])
def test_files_that_differ_beyond_the_shortest_copy_conflict(longest):
    for time, (member, text) in enumerate({"a": "one", "b": "one 2", "c": longest}.items()):
        fill(member, {"f": text})
        os.utime(f"{member}/f", (time, time))

    assert command("init", "--merge", "m.vol", *"abc").returncode == 1
    assert versions() >= {"one 2", longest}


@pytest.mark.parametrize(("how", "members"), [(merge, "ab"), (scrub, "ab"), (merge_tree, "abcd")])
@pytest.mark.parametrize(("private", "path"), [("a", "."), ("b", "."), ("b", "d"), ("b", "d/e")])
def test_merged_directory_gets_the_stricter_mode(how, members, private, path):
    for member in "ab":
        fill(member, {f"d/e/{member}": "text"})
    Path(private, path).chmod(0o700)

    done = how()
    assert done.returncode == 0, done.stdout + done.stderr
    assert {mode_of(f"{member}/{path}") for member in members} == {0o700}
    assert all(files_in(member).keys() == {"d/e/a", "d/e/b"} for member in members)


def test_empty_members_get_the_strictest_mode():
    os.mkdir("b", 0o755)
    os.mkdir("c", 0o700)
    succeeds("init", "m.vol", *"abc")

    assert set(map(mode_of, "abc")) == {0o700}


def test_empty_member_is_private_before_the_first_copy(monkeypatch):
    async def first_heal(*args):
        return False

    fill("a")
    os.chmod("a", 0o700)
    os.mkdir("b", 0o755)
    monkeypatch.setattr("volgraph.cli.init._first_heal", first_heal)
    command("init", "m.vol", "a", "b")
    command("init", "--pool", "p.vol", "c", "d")

    assert (mode_of("b"), mode_of("p.namespace")) == (0o700, 0o700)


def set_acl(path):
    os.setxattr(path, acl.ACCESS, ONE_READER)


def set_owner(path):
    os.chown(path, 77, 77)


@pytest.mark.parametrize("how", [merge, resume, join])
@pytest.mark.parametrize("path", [".", "d"])
@pytest.mark.parametrize("change", [set_acl, pytest.param(set_owner, marks=as_root)])
def test_merge_refuses_directories_until_owners_and_acls_match(how, path, change):
    for member in "ab":
        fill(member, {f"d/{member}": "text"})
        Path(member, path).chmod(0o750)
    change(f"b/{path}")

    done = how()
    assert (done.returncode, "widen access" in done.stderr) == (1, True), done.stdout + done.stderr
    assert (files_in("a"), files_in("b")) == ({"d/a": "text"}, {"d/b": "text"})
    assert os.path.exists("m.vol") == (how is not merge)

    change(f"a/{path}")
    succeeds(*done.args)
    for member in "ab":
        assert files_in(member).keys() == {"d/a", "d/b"}
        assert acl.ACCESS in os.listxattr(f"{member}/{path}") or os.stat(f"{member}/{path}").st_uid == 77


@pytest.mark.parametrize("path", [".", "d", "d/e"])
def test_heal_after_a_lookup_restricts_the_whole_path(path):
    for member in "ab":
        fill(member, {f"d/e/{member}": "text"})
    Path("b", path).chmod(0o700)
    handwrite()

    succeeds("cat", "m.vol:/d/e/b")
    succeeds("heal", "m.vol")
    assert ("d/e/b" in files_in("a"), mode_of(f"a/{path}")) == (True, 0o700)


@pytest.mark.parametrize("path", ["", "d"])
@pytest.mark.parametrize("change", [set_acl, pytest.param(set_owner, marks=as_root)])
def test_heal_merges_directories_with_different_access_only_after_resolve(path, change):
    for member in "ab":
        fill(member, {f"d/{member}": "text"})
    Path("b", path).chmod(0o750)
    change(f"b/{path}")

    done = scrub()
    assert (done.returncode, "conflict" in done.stdout) == (1, True), done.stdout + done.stderr
    assert files_in("a") == {"d/a": "text"}
    assert "good replicas: 1 of 2" in command("status", "m.vol").stdout

    succeeds("resolve", f"m.vol:/{path}", "source=b")
    succeeds("heal", "m.vol")
    assert (files_in("a").keys(), mode_of(f"a/{path}")) == ({"d/a", "d/b"}, 0o750)


@pytest.mark.parametrize("change", [os.stat, set_acl, pytest.param(set_owner, marks=as_root)])
def test_heal_restricts_and_fills_an_empty_replica(change):
    fill("a", {"d/secret": "text"})
    os.chmod("a", 0o750)
    change("a")
    os.mkdir("b", 0o755)

    assert scrub().returncode == 0
    assert (files_in("b"), mode_of("b")) == ({"d/secret": "text"}, 0o750)


def test_join_neither_exposes_a_private_disk_nor_restricts_the_volume():
    fill("a", {"public": "text"})
    fill("b", {"secret": "text"})
    os.chmod("a", 0o755)
    os.chmod("b", 0o700)

    assert join().returncode == 1
    assert (mode_of("a"), mode_of("b"), files_in("a")) == (0o755, 0o700, {"public": "text"})


@pytest.mark.parametrize("how", [merge, merge_tree, join])
@pytest.mark.parametrize("text", ["same", "same, and more"])
def test_merge_never_replaces_private_file_with_public_one(how, text):
    fill("a", {"f": "same"})
    fill("b", {"f": text})
    os.utime("a/f", (1e9, 1e9))
    os.chmod("b/f", 0o600)

    assert "conflict" in how().stdout
    found = {(path.read_text(), mode_of(path)) for path in Path().glob("[abcd]/f*")}
    assert (text, 0o600) in found
    assert ("same, and more", 0o644) not in found
