"""`volgraph init` writes the strict mirror, or the blame rules on request, and brings the volume into use."""

import os
import re
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command, run_printed
from tests.support.gluster.volfiles import volume
from tests.support.init import FILES, files_in, fill, refused, remote, serving, strict_mirrors, succeeds
from tests.support.status import printed_commands
from volgraph.translators import Afr

ON, OFF = {"strict-writes": "on"}, {"strict-writes": "off"}
both_spellings = pytest.mark.parametrize("flags", [[], ["--recommended"]], ids=["plain", "recommended"])


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def members(served=""):
    """Return the members a, b and c. Those in `served` are on servers."""
    addresses = dict(zip(served, remote(*served), strict=True))
    return [addresses.get(name, name) for name in "abc"]


def options_in(text):
    return volgraph.parse(text).volumes["mirror"].option_map


def planned_options(*words):
    return options_in(succeeds("init", "--dry-run", "m.vol", *words))


def edit(spec, old, new):
    text = Path(spec).read_text()
    assert old in text
    Path(spec).write_text(text.replace(old, new))


def assert_in_use(files):
    """Assert that the mirror is strict and healthy, accepts a write, and stores `files` on every member."""
    assert strict_mirrors("m.vol") == ["mirror"]
    succeeds("status", "--check", "m.vol")
    with volgraph.open_sync("m.vol") as vol:
        assert {name: vol.read_text(name) for name in files} == files
        vol.write_text("/new", "new")
    assert [files_in(member) for member in "abc"] == [files | {"new": "new"}] * 3


# --- the spec ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("served", ["", "c", "abc"])
def test_spec_has_only_the_option_that_was_asked_for(served):
    assert planned_options(*members(served)) == {}
    assert planned_options(*members(served), "--recommended") == ON
    assert planned_options(*members(served), "--glusterfs-rules") == OFF


def test_recommended_spec_equals_afr_recommended():
    succeeds("init", "--recommended", "m.vol", *members("c"))

    built = Afr.recommended("mirror", volgraph.link(volgraph.load("m.vol")).top.children)
    assert volgraph.to_spec(built).volumes["mirror"].option_map == options_in(Path("m.vol").read_text())


@pytest.mark.parametrize(("served", "flags"), [("abc", []), ("abc", ["--recommended"]), ("c", [])])
def test_deployed_mirror_refuses_to_fall_back(served, flags):
    assert planned_options(*members(served), "--deploy", "D", *flags) == ON | {"quorum-wait": "300"}


@pytest.mark.parametrize(("shape", "count"), [("", 1), ("--tree", 4), ("--pool --replicas 3", 3)])
@pytest.mark.parametrize("is_served", [False, True])
def test_glusterfs_rules_are_on_every_mirror_and_no_brick_is_marked(shape, count, is_served):
    succeeds("init", "--glusterfs-rules", *shape.split(), "m.vol", *(remote(*"abcdef") if is_served else "abcdef"))

    volumes = [each for spec in Path().glob("*.vol") for each in volgraph.load(spec).volumes.values()]
    assert [each.option_map["strict-writes"] for each in volumes if each.type.text == "cluster/afr"] == ["off"] * count
    if not is_served:
        succeeds("status", "--check", "m.vol")


# --- the command line -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("words", ["", "a"])
def test_fewer_than_two_members_are_refused(words):
    assert "2 members" in refused("--recommended", "m.vol", *words.split(), status=2)


@pytest.mark.parametrize("words", ["a b", "a --trash", "a b --offsite far", "a b --pool --replicas 2"])
def test_recommended_mirror_needs_no_third_member(words):
    succeeds("init", "--recommended", "m.vol", *words.split())
    assert strict_mirrors("m.vol") == (["mirror1", "namespace"] if "--pool" in words else ["mirror"])


@pytest.mark.parametrize("words", ["a b c --pool", "a b c --glusterfs-rules", "--resume"])
def test_contradicting_flag_is_refused(words):
    refused("--recommended", "m.vol", *words.split(), status=2)


@pytest.mark.parametrize(
    "words",
    ["--strict", "--replicas 3", "--pool --glusterfs-rules", *(f"--pool --replicas {count}" for count in (0, 1, 2))],
)
def test_unusable_flags_are_refused(words):
    refused(*words.split(), "m.vol", *"abc", status=2)


# --- the first use ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("files", [{}, FILES], ids=["empty", "files"])
@both_spellings
def test_local_members_are_ready_after_init(files, flags):
    fill("b", files)
    succeeds("init", *flags, "m.vol", *"abc")

    assert_in_use(files)


def test_empty_members_with_unequal_roots_get_the_xattrs_of_the_first():
    os.mkdir("a")
    os.setxattr("a", "user.purpose", b"photos")
    succeeds("init", "m.vol", *"abc")

    assert [os.getxattr(member, "user.purpose") for member in "abc"] == [b"photos"] * 3
    assert_in_use({})


@pytest.mark.parametrize(
    ("served", "files", "flags"), [("abc", {}, []), ("abc", FILES, []), ("c", FILES, ["--recommended"])]
)
def test_resume_finishes_mirror_with_servers_and_can_be_repeated(served, files, flags):
    fill("b", files)
    succeeds("init", *flags, "m.vol", *members(served))

    with serving(*served):
        for _ in range(2):
            succeeds("init", "--resume", "m.vol")
        assert_in_use(files)


def test_resume_waits_for_server_that_is_slower_than_laggard_timeout():
    """The first heal uses the blame rules, which would fence a slow replica."""
    fill("a")
    succeeds("init", "--recommended", "m.vol", *members("abc"))
    delays = {"delay-percentage": 100, "delay-duration": 20_000, "enable": "inodelk"}
    edit("m.c.vol", "volume c\n", "volume disk\n")
    edit("m.c.vol", "volume server\n", volume("c", "debug/delay-gen", delays, "disk") + "volume server\n")
    edit("m.vol", "strict-writes on", "strict-writes on\n  option laggard-timeout 0.005")

    with serving(*"abc"):
        succeeds("init", "--resume", "m.vol")
    assert files_in("c") == FILES


def test_several_members_with_files_are_merged_only_on_request():
    fill("a")
    fill("c", {"other": "text"})
    assert "--merge" in refused("m.vol", *"abc")

    succeeds("init", "--merge", "m.vol", *"abc")
    assert_in_use(FILES | {"other": "text"})


@pytest.mark.parametrize(("served", "flags"), [("", []), ("abc", []), ("", ["--recommended"])])
def test_hints_resolve_the_conflict_of_a_merge(served, flags):
    fill("a", {"f": "one"})
    fill("b", {"f": "two"})
    done = command("init", *flags, "--merge", "m.vol", *members(served))

    with serving(*served):
        if served:
            done = command("init", "--resume", "--merge", "m.vol")
        assert done.returncode == 1
        read_a, resume = printed_commands(done.stdout)
        run_printed(read_a)
        resolve = re.search("resolve .* source=b", done.stdout)[0].split()
        if flags:
            assert "remove option strict-writes" in command(*resolve).stderr
            edit("m.vol", "option strict-writes on", "")
        resolved = command(*resolve)
        assert "0 in conflict" in resolved.stdout  # it exits with 1, because c is still being filled
        run_printed(resume)

        assert Path("f.a").read_text() == "one"
        (conflict_copy,) = Path("a").glob("f.conflict-*")
        assert_in_use({"f": "two", conflict_copy.name: "one"})


# --- pools of mirrors -------------------------------------------------------------------------------------------------

POOL = "--pool", "--replicas", "3"
MIRRORS = ["mirror1", "mirror2", "namespace"]


@both_spellings
def test_pool_of_strict_mirrors_has_all_files_without_one_member_of_each(flags):
    fill("b")
    fill("f", {"trip/hill.jpg": "rock"})
    succeeds("init", *POOL, *flags, "m.vol", *"abcdef")

    assert strict_mirrors("m.vol") == MIRRORS
    assert [files_in(member) for member in "abcdef"] == [FILES] * 3 + [{"trip/hill.jpg": "rock"}] * 3
    succeeds("scrub", "m.vol")
    for directory in ("b", "b.namespace", "f"):
        os.rename(directory, f"{directory}.unplugged")
    succeeds("cp", "-r", "m.vol:", "out")
    assert files_in("out") == FILES | {"trip/hill.jpg": "rock"}


def test_conflict_in_a_mirror_of_a_pool_is_resolved_by_the_hints():
    fill("d", {"f": "one"})
    fill("e", {"f": "two"})
    assert "--merge" in refused(*POOL, "m.vol", *"abcdef")
    done = command("init", *POOL, "--merge", "m.vol", *"abcdef")

    assert "0 in conflict" in command(*re.search("resolve .* source=e", done.stdout)[0].split()).stdout
    run_printed(printed_commands(done.stdout)[-1])
    assert (strict_mirrors("m.vol"), succeeds("cat", "m.vol:/f")) == (MIRRORS, "two")


def test_members_of_a_pool_may_be_named_like_its_mirrors():
    succeeds("init", "--pool", "--replicas", "2", "m.vol", "mirror1", "mirror2")
    succeeds("status", "--check", "m.vol")


# --- a lost spec ------------------------------------------------------------------------------------------------------


@both_spellings
def test_rewritten_spec_of_strict_bricks_has_the_spelling_that_was_asked_for(flags):
    fill("a")
    succeeds("init", "--recommended", "lost.vol", *"abc")
    done = command("init", *flags, "m.vol", *"cab")

    assert (done.returncode, "blame rules" in done.stderr) == (0, False)
    assert options_in(Path("m.vol").read_text()) == (ON if flags else {})
    assert_in_use(FILES)


def test_rewritten_spec_with_a_server_has_no_derived_option():
    words = members("c")
    succeeds("init", "--recommended", "m.vol", *words)
    with serving("c"):
        succeeds("init", "--resume", "m.vol")
    os.unlink("m.vol")

    done = command("init", "--recommended", "m.vol", *words)
    assert (done.returncode, "password" in done.stderr, options_in(done.stdout)) == (1, True, ON)


def test_two_surviving_members_give_a_spec_to_complete():
    succeeds("init", "lost.vol", *"abc")
    done = command("init", "--recommended", "m.vol", *"ab")

    assert (done.returncode, "/FILL-IN/c" in done.stdout, options_in(done.stdout)) == (1, True, ON)


def test_members_with_blame_rules_get_a_plain_spec_and_a_hint_that_converts_them():
    fill("a")
    succeeds("init", "--glusterfs-rules", "lost.vol", *"abc")
    assert "omit --recommended" in refused("--recommended", "m.vol", *"abc")
    assert planned_options(*"abc", "--glusterfs-rules") == OFF

    done = command("init", "m.vol", *"abc")
    assert (options_in(Path("m.vol").read_text()), strict_mirrors("m.vol")) == ({}, [])
    run_printed(re.search("volgraph convert .*", done.stderr)[0])
    assert_in_use(FILES)


def test_strict_members_are_refused_with_glusterfs_rules():
    succeeds("init", "lost.vol", *"abc")
    assert "omit --glusterfs-rules" in refused("--glusterfs-rules", "m.vol", *"abc")


@pytest.mark.parametrize("words", ["a b --glusterfs-rules", "a b c --pool"])
def test_blame_pair_or_pool_is_refused_without_a_hint_to_convert_it(words):
    succeeds("init", "lost.vol", *words.split())

    assert printed_commands(refused("--recommended", "m.vol", *filter(os.path.isdir, "abc"))) == []
