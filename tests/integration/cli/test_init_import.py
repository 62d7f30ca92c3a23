"""`volgraph init` on the members of an existing volume rewrites its lost spec."""

import os
import re
import shlex
import shutil
from pathlib import Path

import pytest

import volgraph
from tests.support import follow_clocks
from tests.support.commands import command
from tests.support.init import FILES, files_in, fill, refused, snapshot, strict_mirrors, succeeds
from volgraph.graph.graph import written_below, written_nodes


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def layout(spec="m.vol"):
    nodes = written_nodes(volgraph.link(volgraph.load(spec)).top)
    return {
        each.name: (type(each), [child.name for child in written_below(each)], getattr(each, "directory", ""))
        for each in nodes
    }


def create(*words, spec="lost.vol"):
    """Create a volume with files. Its members have one-letter names, and follow any options."""
    fill("a")
    succeeds("init", *[each for each in words if len(each) > 1], spec, *[each for each in words if len(each) == 1])


def create_from(members, *nodes, options=""):
    """Like `create`, for bricks that are named after their directories in upper case, and further nodes."""
    bricks = [f"{each.upper()} type storage/posix option directory {each} {options}" for each in members]
    Path("lost.vol").write_text("".join(f"volume {each} end-volume\n" for each in (*bricks, *nodes)))
    for each in members:
        os.mkdir(each)
    fill("source")
    succeeds("cp", "-r", "source/letter", "source/trip", "lost.vol:/")


def contents():
    succeeds("cp", "-r", "m.vol:", "out")
    return files_in("out")


def incomplete(*words):
    before, done = snapshot(), command("init", "m.vol", *words)
    assert (done.returncode, "end-volume" in done.stdout) == (1, True), done.stderr
    assert snapshot() == before
    assert ".glusterfs" not in done.stderr
    return done


def follow_hints(text):
    return [command(*shlex.split(words)) for words in re.findall(r"run: volgraph (.*)", text)]


@pytest.mark.parametrize(
    "words",
    [
        "a b",
        "a b c",
        "--glusterfs-rules a b c",
        "--tree --glusterfs-rules a b c d e",
        "--pool a b c",
        "--pool a",
        "--pool --replicas=3 a b c d e f",
        "--pool --replicas=2 a b c d",
    ],
)
def test_import_recovers_layout_in_any_order_without_writing_bricks(words):
    create(*words.split())
    before = snapshot()
    done = command("init", "m.vol", *[each for each in reversed(words.split()) if len(each) == 1])

    assert (done.returncode, "do not record" in done.stderr) == (0, True), done.stderr
    assert {path: data for path, data in snapshot().items() if path.name != "m.vol"} == before
    assert layout() == layout("lost.vol")
    assert strict_mirrors("m.vol") == strict_mirrors("lost.vol")
    assert [each.stdout.startswith("healthy") for each in follow_hints(done.stdout)] == [True]
    assert contents() == FILES


def test_flattened_tree_is_rewritten_as_a_flat_strict_mirror():
    create("--tree", *"abcd")
    succeeds("init", "m.vol", *"dcba")

    assert (layout()["mirror"][1], strict_mirrors("m.vol"), contents()) == ([*"abcd"], ["mirror"], FILES)


MIRROR = "photos type cluster/afr subvolumes B A"
SECOND = "films type cluster/afr subvolumes C D"


@pytest.mark.parametrize("options", ["", "option metadata sidecar"])
@pytest.mark.parametrize(
    ("members", "nodes"),
    [
        ("ab", [MIRROR]),
        ("abc", [MIRROR, "top type cluster/afr option strict-writes off subvolumes C photos"]),
        ("abcd", [MIRROR, SECOND, "all type cluster/unify option namespace films subvolumes photos"]),
    ],
)
def test_import_keeps_custom_names_and_layouts(members, nodes, options):
    create_from(members, *nodes, options=options)
    succeeds("init", "m.vol", *members)

    assert layout() == layout("lost.vol")
    assert contents() == FILES


def test_stale_member_stays_stale_at_another_path():
    create("a", "b")
    os.rename("a", "unplugged")
    succeeds("rm", "lost.vol:/letter")
    os.rename("b", "a")
    os.rename("unplugged", "b")

    (status,) = follow_hints(succeeds("init", "m.vol", "b", "a"))
    follow_hints(status.stdout)
    assert files_in("a") == files_in("b") == {"trip/beach.jpg": "sand"}


def test_import_refuses_busy_volume_but_ignores_busy_neighbour():
    create("--pool", "a", "b")
    succeeds("init", "--pool", "other.vol", "c")
    with volgraph.open_sync("other.vol"):
        assert "in use" in command("init", "m.vol", "c").stderr
        succeeds("init", "m.vol", "b", "a")
    assert layout() == layout("lost.vol")


def test_arbiter_patterns_are_restored_or_asked_for():
    create_from("abc", "m type cluster/afr option self-heal-daemon off option strict-writes off subvolumes C B A")
    Path("lost.vol").write_text(Path("lost.vol").read_text().replace("subvolumes", "option replicate *:2 subvolumes"))
    succeeds("rm", "lost.vol:/letter")
    succeeds("cp", "source/letter", "lost.vol:/")
    assert "option replicate" in incomplete(*"abc").stderr

    succeeds("heal", "lost.vol")
    succeeds("init", "m.vol", *"abc")
    succeeds("heal", "m.vol")
    assert (contents(), set(files_in("a").values())) == (FILES, {""})


@pytest.mark.parametrize(
    ("words", "survivors"),
    [
        ("b a", "a"),
        ("--recommended b a c", "ca"),
        ("--tree --glusterfs-rules b a c d", "dca"),
        ("--tree b a c d", "dca"),
        ("--pool a b", "a"),
    ],
)
def test_hints_recover_from_a_lost_spec_and_a_dead_disk(words, survivors):
    create(*words.split(), spec="m.vol")
    os.unlink("m.vol")
    shutil.rmtree("b")
    os.mkdir("new")

    done = incomplete(*survivors)
    assert done.stderr.index("repeat the command") < done.stderr.index("save the spec")  # a spec is never overwritten
    completed = done.stdout.replace("/FILL-IN/b", "new")
    assert incomplete("new", *survivors).stdout == completed
    Path("m.vol").write_text(completed)
    assert [each.returncode for each in follow_hints(done.stderr)] == [0]
    succeeds("status", "--check", "m.vol")
    assert contents() == FILES


@pytest.mark.parametrize(("members", "missing"), [("ab", ["pair2"]), ("c", ["pair1", "d"]), ("ad", ["b", "c"])])
def test_import_of_partial_tree_marks_missing_members(members, missing):
    create("--tree", "--glusterfs-rules", *"abcd")
    assert re.findall(r"/FILL-IN/(\w+)", incomplete(*members).stdout) == missing


def test_import_needs_relocated_namespace_as_an_argument():
    create("--pool", "a", "b")
    os.rename("lost.namespace", "index")
    assert "namespace" in refused("m.vol", "a", "b")

    succeeds("init", "m.vol", "b", "index", "a")
    assert (contents(), os.path.exists("m.namespace")) == (FILES, False)


@pytest.mark.parametrize("removed", [[], ["b"], ["a/.glusterfs", "b/.glusterfs"]])
def test_lost_namespace_is_rebuilt_on_request(removed):
    create("--pool", "a", "b")
    for path in ("lost.namespace", *removed):
        shutil.rmtree(path)
    members = [*filter(os.path.exists, "ba")]
    assert "--pool" in refused("m.vol", *members)

    succeeds("init", "--pool", "m.vol", *members)
    succeeds("status", "--check", "m.vol")
    assert contents() == FILES


def test_lost_namespace_of_mirrors_is_rebuilt_as_a_mirror():
    create("--pool", "--replicas=3", *"abcdef")
    for path in Path().glob("*.namespace"):
        shutil.rmtree(path)
    assert "--pool" in refused("m.vol", *"abcdef")

    succeeds("init", "--pool", "m.vol", *"abcdef")
    assert (strict_mirrors("m.vol"), contents()) == (["mirror1", "mirror2", "namespace"], FILES)


@pytest.mark.parametrize("shape", [[], ["--pool"]])
@pytest.mark.parametrize("other_shape", [[], ["--pool"]])
def test_members_of_two_volumes_are_refused(shape, other_shape):
    create(*shape, "a", "b")
    fill("c")
    succeeds("init", *other_shape, "other.vol", "c", "d")

    for members in ("ad", "abcd"):
        assert "one volume" in refused(*shape, "m.vol", *members)
    for path in Path().glob("*.namespace"):
        shutil.rmtree(path)
    assert "one volume" in refused(*shape, "m.vol", "a", "d")


def test_import_refuses_replaced_disk():
    create("a", "b")
    os.rename("b", "old")
    os.mkdir("b")
    succeeds("accept", "lost.vol", "b")

    for members in (["old", "a"], ["old", "a", "b"]):
        assert "/old was replaced" in refused("m.vol", *members)


def test_import_refuses_cloned_bricks():
    create("a", "b")
    shutil.copytree("b", "clone", symlinks=True)
    assert "clones" in refused("m.vol", "a", "b", "clone")


CIPHER = "type features/cipher option key-file key subvolumes"


@pytest.mark.parametrize(
    "nodes",
    [
        [MIRROR, f"cipher {CIPHER} photos"],
        [f"far {CIPHER} A", "m type cluster/afr subvolumes far B"],
        [MIRROR, "shard type features/shard option shard-block-size 4MB subvolumes photos"],
    ],
)
def test_import_of_cipher_or_shard_prints_spec_to_complete(nodes):
    succeeds("keygen", "key")
    create_from("ab", *nodes)

    Path("m.vol").write_text(incomplete("a", "b").stdout.replace("/FILL-IN/", ""))
    assert [each[0] for each in layout().values()] == [each[0] for each in layout("lost.vol").values()]
    assert contents() == FILES
    succeeds("scrub", "m.vol")


@pytest.mark.parametrize("shape", [[], ["--pool"]])
def test_trash_and_offsite_copy_are_reported_and_can_be_kept(shape):
    create(*shape, "--trash", "--offsite", "far", "a", "b")
    succeeds("rm", "lost.vol:/letter")
    succeeds("heal", "lost.vol")
    notes = command("init", "--dry-run", "m.vol", "a", "b").stderr
    assert "--trash" in notes
    assert "--offsite" in notes

    done = command("init", "--trash", "--offsite", "far", "m.vol", "a", "b")
    assert (done.returncode, "does not encrypt" in done.stderr) == (0, True)
    succeeds("trash", "restore", "m.vol", "/letter")
    succeeds("heal", "m.vol")
    assert Path("far/letter").read_text() == "dear"


def test_old_offsite_versions_survive_the_import():
    create("--offsite", "far", "a", "b")
    succeeds("heal", "lost.vol")
    assert "it does not expire" in command("init", "--offsite", "far", "m.vol", "a", "b").stderr
    keep = volgraph.link(volgraph.load("m.vol")).top.keep

    async def scenario(hosts):
        await hosts.send(b"old", keep="90d")
        await hosts.send(b"new", keep="90d", pause=30 * 86400)
        await hosts.send(keep=keep)
        assert await hosts.versions() == [b"old", b"new"]

    follow_clocks.run(scenario, "bucket")


def test_old_trash_items_survive_the_import():
    create_from("ab", MIRROR, "trash type features/trash option keep 3650d subvolumes photos")
    succeeds("rm", "lost.vol:/letter")
    [batch] = Path("a").glob(".trashcan/*/2*")
    last_year = batch.with_name(f"{int(batch.name[:4]) - 1}{batch.name[4:]}".replace("-02-29", "-02-28"))
    with volgraph.open_sync("lost.vol", top="photos") as volume:
        volume.rename(f"/{batch.relative_to('a')}", f"/{last_year.relative_to('a')}")

    succeeds("init", "--trash", "m.vol", "a", "b")
    succeeds("rm", "m.vol:/trip/beach.jpg")
    assert (last_year / "letter").read_text() == "dear"
