"""`volgraph init --recommended` writes the recommended mirror, and brings it into use."""

import os
import re
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command, run_printed
from tests.support.gluster.volfiles import volume
from tests.support.init import FILES, files_in, fill, refused, remote, serving, succeeds
from tests.support.status import printed_commands
from volgraph.translators import Afr

STRICT_WRITES = {"strict-writes": "on"}
ON_DISKS = STRICT_WRITES | {"strict-reads": "on"}
OVER_SERVERS = ON_DISKS | {"laggard-timeout": "2"}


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
    """Assert that the mirror is healthy, accepts a write, and stores `files` on every member."""
    succeeds("status", "--check", "m.vol")
    with volgraph.open_sync("m.vol") as vol:
        assert {name: vol.read_text(name) for name in files} == files
        vol.write_text("/new", "new")
    assert [files_in(member) for member in "abc"] == [files | {"new": "new"}] * 3


# --- the spec ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("served", "options"), [("", ON_DISKS), ("c", OVER_SERVERS), ("abc", OVER_SERVERS)])
def test_spec_has_the_options_of_afr_recommended(served, options):
    succeeds("init", "--recommended", "m.vol", *members(served))
    assert options_in(Path("m.vol").read_text()) == options

    written = volgraph.link(volgraph.load("m.vol")).top
    built = Afr.recommended("mirror", written.children)
    ours, theirs = (volgraph.to_spec(each).volumes["mirror"].option_map for each in (written, built))
    assert ours == theirs


@pytest.mark.parametrize(("served", "flags"), [("abc", []), ("abc", ["--recommended"]), ("c", ["--recommended"])])
def test_deployed_mirror_adds_only_quorum_wait(served, flags):
    assert planned_options(*members(served), "--deploy", "D", *flags) == OVER_SERVERS | {"quorum-wait": "300"}


def test_offsite_server_is_not_a_served_replica():
    assert planned_options(*"abc", "--recommended", "--offsite", *remote("far")) == ON_DISKS


@pytest.mark.parametrize("served", ["", "abc"])
def test_plain_init_and_strict_write_their_released_options(served):
    assert planned_options(*members(served)) == {}
    assert planned_options(*members(served), "--strict") == STRICT_WRITES


# --- the command line -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "lines"),
    [
        ("a b c", 1),
        ("a b c --dry-run", 1),
        ("a b c --strict", 1),
        ("localhost:$PWD/a localhost:$PWD/b localhost:$PWD/c", 1),
        ("a b", 0),
        ("a b --offsite far", 0),
        ("a b c --recommended", 0),
        ("a b c --pool", 0),
        ("a b c d --tree", 0),
    ],
)
def test_flag_is_mentioned_in_one_line_on_stderr_where_it_applies(words, lines):
    done = command("init", "m.vol", *[word.replace("$PWD", os.getcwd()) for word in words.split()])

    assert done.returncode == 0, done.stderr
    assert ["--recommended" in line for line in done.stderr.splitlines() if line.startswith("hint: ")] == [True] * lines
    assert "--recommended" not in done.stdout


@pytest.mark.parametrize("words", ["", "a b", "a --trash", "a b --offsite far", "localhost:/a localhost:/b --deploy D"])
def test_fewer_than_three_members_are_refused(words):
    assert "3 members" in refused("--recommended", "m.vol", *words.split(), status=2)


@pytest.mark.parametrize("words", ["a b c --pool", "a b c --strict", "--resume"])
def test_contradicting_flag_is_refused(words):
    refused("--recommended", "m.vol", *words.split(), status=2)


# --- the first use ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("files", [{}, FILES], ids=["empty", "files"])
def test_local_members_are_ready_after_init(files):
    fill("b", files)
    succeeds("init", "--recommended", "m.vol", *"abc")

    assert_in_use(files)


def test_empty_members_with_unequal_roots_get_the_xattrs_of_the_first():
    os.mkdir("a")
    os.setxattr("a", "user.purpose", b"photos")
    succeeds("init", "--recommended", "m.vol", *"abc")

    assert [os.getxattr(member, "user.purpose") for member in "abc"] == [b"photos"] * 3
    assert_in_use({})


@pytest.mark.parametrize(("served", "files"), [("abc", {}), ("abc", FILES), ("c", FILES)])
def test_resume_finishes_mirror_with_servers_and_can_be_repeated(served, files):
    fill("b", files)
    succeeds("init", "--recommended", "m.vol", *members(served))

    with serving(*served):
        for _ in range(2):
            succeeds("init", "--resume", "m.vol")
        assert_in_use(files)


def test_resume_waits_for_server_that_is_slower_than_laggard_timeout():
    """The first heal uses the default rules, which would fence a slow replica."""
    fill("a")
    succeeds("init", "--recommended", "m.vol", *members("abc"))
    delays = {"delay-percentage": 100, "delay-duration": 20_000, "enable": "inodelk"}
    edit("m.c.vol", "volume c\n", "volume disk\n")
    edit("m.c.vol", "volume server\n", volume("c", "debug/delay-gen", delays, "disk") + "volume server\n")
    edit("m.vol", "laggard-timeout 2", "laggard-timeout 0.005")

    with serving(*"abc"):
        succeeds("init", "--resume", "m.vol")
    assert files_in("c") == FILES


def test_several_members_with_files_are_merged_only_on_request():
    fill("a")
    fill("c", {"other": "text"})
    assert "--merge" in refused("--recommended", "m.vol", *"abc")

    succeeds("init", "--recommended", "--merge", "m.vol", *"abc")
    assert_in_use(FILES | {"other": "text"})


@pytest.mark.parametrize("served", ["", "abc"])
def test_hints_resolve_the_conflict_of_a_merge(served):
    fill("a", {"f": "one"})
    fill("b", {"f": "two"})
    done = command("init", "--recommended", "--merge", "m.vol", *members(served))

    with serving(*served):
        if served:
            done = command("init", "--resume", "--merge", "m.vol")
        assert (done.returncode, "strict-writes off" in done.stdout) == (1, True)
        read_a, resume = printed_commands(done.stdout)
        edit("m.vol", "strict-writes on", "strict-writes off")
        run_printed(read_a)
        resolved = command(*re.search("resolve .* source=b", done.stdout)[0].split())
        assert "0 in conflict" in resolved.stdout  # it exits with 1, because c is still being filled
        edit("m.vol", "strict-writes off", "strict-writes on")
        run_printed(resume)

        assert Path("HERE").read_text() == "one"
        (conflict_copy,) = Path("a").glob("f.conflict-*")
        assert_in_use({"f": "two", conflict_copy.name: "one"})


# --- a lost spec ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("flags", "options"), [(["--recommended"], ON_DISKS), ([], STRICT_WRITES)])
def test_rewritten_spec_has_strict_reads_or_init_mentions_the_flag(flags, options):
    """The bricks record only strict-writes."""
    fill("a")
    succeeds("init", "--recommended", "lost.vol", *"abc")
    done = command("init", *flags, "m.vol", *"cab")

    assert (done.returncode, "--recommended" in done.stderr) == (0, not flags)
    assert options_in(Path("m.vol").read_text()) == options
    assert_in_use(FILES)


def test_rewritten_spec_with_a_server_has_laggard_timeout():
    words = members("c")
    succeeds("init", "--recommended", "m.vol", *words)
    with serving("c"):
        succeeds("init", "--resume", "m.vol")
    os.unlink("m.vol")

    done = command("init", "--recommended", "m.vol", *words)
    assert (done.returncode, "password" in done.stderr, options_in(done.stdout)) == (1, True, OVER_SERVERS)


def test_two_surviving_members_give_a_spec_to_complete():
    succeeds("init", "--recommended", "lost.vol", *"abc")
    done = command("init", "--recommended", "m.vol", *"ab")

    assert (done.returncode, "/FILL-IN/c" in done.stdout, options_in(done.stdout)) == (1, True, ON_DISKS)
    assert "--recommended" in command("init", "m.vol", *"ab").stderr


def test_members_with_default_rules_are_refused_with_hints_that_convert_them():
    fill("a")
    succeeds("init", "lost.vol", *"abc")
    hints = refused("--recommended", "m.vol", *"abc")

    assert "--recommended" not in command("init", "m.vol", *"abc").stderr
    edit("m.vol", "cluster/afr", "\n".join(["cluster/afr", *re.findall("`(option .*?)`", hints)]))
    run_printed(*printed_commands(hints))
    assert options_in(Path("m.vol").read_text()) == ON_DISKS
    assert_in_use(FILES)


@pytest.mark.parametrize("words", ["a b", "a b c --pool"])
def test_pair_or_pool_is_refused_without_a_hint_to_convert_it(words):
    succeeds("init", "lost.vol", *words.split())

    assert printed_commands(refused("--recommended", "m.vol", *filter(os.path.isdir, "abc"))) == []
