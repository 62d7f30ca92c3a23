"""`volgraph restore --out`, and how the two kinds of restore name each other."""

import os
import shlex
import shutil
import stat
import time
from pathlib import Path

import pytest

import volgraph
from tests.support.folding import files_in, fold_names
from tests.support.mirror_kinds import on_recommended
from volgraph.cli.restore import time_text
from volgraph.translators.features.follow.extraction import OutputDirectory
from volgraph.translators.features.follow.restore import UNFINISHED

FAR = "volume far\n type storage/posix\n option directory far\nend-volume\n"


def node(name, kind, child, *options):
    lines = [f"volume {name}", f"type {kind}", *(f"option {each}" for each in options), f"subvolumes {child}"]
    return "\n".join([*lines, "end-volume\n"])


def follow(*options, target="far"):
    return node("offsite", "features/follow", "mirror", f"target {target}", "delay 1hr", *options)


PLAIN = FAR + follow()
TRASH = node("trash", "features/trash", "offsite")


@pytest.fixture
def create(tmp_path, monkeypatch, run, mirror_kind):
    """Return a function that writes `v.vol` with these nodes above a mirror, fills the volume and sends it."""
    monkeypatch.chdir(tmp_path)

    def create(nodes=PLAIN):
        for name in (*mirror_kind.replicas, "far"):
            os.mkdir(name)
        assert run("keygen", "key")[0] == 0
        Path("v.vol").write_text(mirror_kind.disk_volfile() + nodes)
        with volgraph.open_sync("v.vol") as vol:
            vol.makedirs("/docs/empty")
            vol.write_bytes("/docs/one", b"one")
        assert run("heal", "v.vol")[0] == 0

    return create


def tree(top):
    """Describe everything below a directory that a restore promises."""
    found = {}
    for path in Path(top).rglob("*"):
        st = path.lstat()
        is_file = stat.S_ISREG(st.st_mode)
        contents = path.read_bytes() if is_file else os.readlink(path) if path.is_symlink() else None
        found[str(path.relative_to(top))] = st.st_mode, st.st_uid, st.st_gid, contents, is_file and st.st_mtime_ns
    return found


def hint(output, word):
    (line,) = (line for line in output.splitlines() if "run: " in line and word in line)
    return shlex.split(line.partition("run: volgraph ")[2])


@on_recommended
def test_path_ending_in_dot_dot_is_restored_inside_destination(create, run):
    create()
    assert run("restore", "--out", "deep/out", "v.vol", "/docs/empty/..")[0] == 0
    assert run("restore", "--to", "/deep/in", "v.vol", "/docs/empty/..")[0] == 0

    assert files_in("deep") == {"out/docs/one": "one"}
    assert files_in("a/deep") == {"in/docs/one": "one"}


@on_recommended
@pytest.mark.parametrize(
    "nodes",
    [
        PLAIN,
        FAR + follow("key-file key"),
        FAR + node("vault", "features/cipher", "far", "key-file key") + follow(target="vault"),
    ],
    ids=["plain", "key", "stacked target"],
)
def test_every_kind_of_object_is_extracted_without_the_bricks(create, run, nodes, mirror_kind):
    create(nodes)
    with volgraph.open_sync("v.vol") as vol:
        vol.write_bytes(b"/docs/\xff", b"start")
        vol.truncate(b"/docs/\xff", 3 << 20)
        vol.link("/docs/one", "/docs/hard")
        vol.symlink("/nowhere", "/docs/soft")
        vol.setxattr("/docs/one", "user.tag", b"red")
        if os.geteuid() == 0:
            vol.chown("/docs/one", 1234, 5678)
        vol.chmod("/docs/one", 0o440)
        for path in ("/docs/one", b"/docs/\xff", "/docs"):
            vol.utime(path, (1000, 1000))
    assert run("heal", "v.vol")[0] == 0
    expected = tree("a/docs")
    for name in mirror_kind.replicas:
        shutil.rmtree(name)

    status, output = run("restore", "--out", "new/out", "v.vol")

    assert (status, os.path.realpath("new/out") in output) == (0, True), output
    assert (os.listdir("new/out"), tree("new/out/docs")) == (["docs"], expected)
    assert (os.stat("new/out").st_mode & 0o777, os.stat("new/out/docs").st_mtime) == (0o700, 1000)
    assert os.path.samefile("new/out/docs/one", "new/out/docs/hard")
    assert os.getxattr("new/out/docs/one", "user.tag") == b"red"
    assert os.stat(b"new/out/docs/\xff").st_blocks < 1000
    assert run("restore", "--out", "new/out", "v.vol")[0] == 0
    status, output = run("restore", "--list", "v.vol")
    assert (status, "--out" in output, os.path.exists("a")) == (0, True, False)


@on_recommended
def test_earlier_version_is_extracted_beside_a_running_volume_and_the_target_stays(create, run):
    create()
    with volgraph.open_sync("v.vol") as vol:
        before = time_text(time.time())
        vol.write_bytes("/docs/one", b"damaged")
        vol.heal()
        target = tree("far")
        assert run("restore", "--out", "out", "--as-of", before, "v.vol:/docs/one")[0] == 0
        assert tree("far") == target
        assert vol.read_bytes("/docs/one") == b"damaged"
    assert Path("out/one").read_text() == "one"


def test_different_file_is_replaced_only_with_overwrite_and_is_saved(create, run):
    create()
    os.mkdir("out", 0o750)
    Path("out/one").write_text("mine")
    status, output = run("restore", "--out", "out", "v.vol", "/docs/one")
    assert (status, Path("out/one").read_text()) == (1, "mine")

    assert run(*hint(output, "--out"))[0] == 0
    assert [Path(each).read_text() for each in ("out/one", "out/restored/one")] == ["mine", "one"]
    shutil.rmtree("out/restored")

    assert run("restore", "--overwrite", "--out", "out", "v.vol", "/docs/one")[0] == 0
    assert [path.read_text() for path in sorted(Path("out").iterdir())] == ["one", "mine"]
    assert os.stat("out").st_mode & 0o777 == 0o750


def test_colliding_names_fail_and_replace_nothing(create, run, monkeypatch):
    create()
    with volgraph.open_sync("v.vol") as vol:
        vol.mkdir("/DOCS")
        for name in ("DOCS/two", "F", "f", "mine", "dot."):
            vol.write_text(f"/{name}", name)
    assert run("heal", "v.vol")[0] == 0
    os.mkdir("out")
    Path("out/MINE").write_text("mine")
    fold_names(monkeypatch, "out")

    for flags in ((), ("--overwrite",)):
        assert run("restore", "--out", "out", *flags, "v.vol")[0] == 1
        assert files_in("out") in [{"DOCS/two": "DOCS/two", "MINE": "mine", name: name} for name in "Ff"]


@pytest.mark.parametrize("link", ["docs", "docs/one"])
@pytest.mark.parametrize(("flags", "status"), [((), 1), (("--overwrite",), 0)])
def test_symlink_in_the_directory_is_not_followed(create, run, link, flags, status):
    create()
    os.makedirs("outside/docs")
    Path("outside/docs/one").write_text("private")
    Path("out", link).parent.mkdir(parents=True)
    Path("out", link).symlink_to(Path("outside", link).absolute())
    outside = tree("outside")

    assert run("restore", "--out", "out", *flags, "v.vol")[0] == status
    assert (tree("outside"), Path("out", link).is_symlink()) == (outside, bool(status))


def test_directory_that_becomes_a_symlink_during_the_restore_is_not_followed(create, run, monkeypatch):
    create()
    os.makedirs("outside/docs")
    outside, mknod = tree("outside"), OutputDirectory.mknod

    def swap_first(self, *args):
        os.rename("out/docs", "moved")
        os.symlink("../outside/docs", "out/docs")
        return mknod(self, *args)

    monkeypatch.setattr(OutputDirectory, "mknod", swap_first)
    assert run("restore", "--out", "out", "v.vol")[0] == 1
    assert (tree("outside"), os.path.islink("out/docs")) == (outside, True)


@on_recommended
def test_bricks_and_invalid_destinations_are_refused_without_a_change(create, run):
    create()
    shutil.rmtree("b")
    os.makedirs("other/docs/.glusterfs")
    os.symlink("a", "alias")
    before = tree(".")
    for out in ("a", "a/new/deep", "b", "far", "alias/docs", "other/docs/new", "other", "key", "key/below"):
        assert run("restore", "--out", out, "--overwrite", "v.vol")[0] == 1, out
    for words in (("--out", ""), ("--out", "v.vol:/x"), ("--out", "x", "--to", "/x"), ("--out", "x", "--anyway")):
        assert run("restore", *words, "v.vol")[0] == 2, words
    assert run("restore", "--out", "x", "v.vol:/never")[0] == 1
    assert tree(".") == before


@on_recommended
def test_restore_resumes_over_a_symlink_to_a_brick_and_its_own_copy_of_one(create, run):
    create()
    with volgraph.open_sync("v.vol") as vol:
        vol.symlink(os.path.abspath("a"), "/link")
        vol.mkdir("/docs/.glusterfs")
        vol.heal()
    os.makedirs("out/docs/.glusterfs")
    os.chmod("out/docs", UNFINISHED)
    os.symlink(os.path.abspath("a"), "out/link")
    assert (run("restore", "--out", "out", "v.vol")[0], Path("out/docs/one").read_text()) == (0, "one")


def test_wait_retries_until_the_target_is_online(create, run, monkeypatch):
    create(FAR + node("above", "debug/io-stats", "far") + follow(target="above"))
    os.rename("far", "unplugged")
    monkeypatch.setattr("volgraph.cli.restore.log_ignored", lambda *args: os.rename("unplugged", "far"))
    assert run("restore", "--out", "out", "v.vol")[0] == 1
    assert run("restore", "--wait", "60", "--out", "out", "v.vol")[0] == 0


def test_damaged_object_is_not_extracted(create, run):
    create()
    Path("far/docs/one").write_text("rot")
    assert run("restore", "--out", "out", "v.vol")[0] == 1
    assert os.listdir("out/docs") == ["empty"]


@on_recommended
def test_copy_of_ciphertext_is_not_extracted(create, run):
    create(PLAIN + node("cipher", "features/cipher", "offsite", "key-file key"))
    assert (run("restore", "--out", "out", "v.vol")[0], os.path.exists("out")) == (1, False)


@on_recommended
@pytest.mark.parametrize("nodes", [PLAIN + TRASH, node("trash", "features/trash", "mirror")], ids=["both", "trash"])
def test_restore_names_the_trash_only_if_that_has_the_path(create, run, nodes):
    create(nodes)
    with volgraph.open_sync("v.vol") as vol:
        vol.write_bytes("/docs/unsent", b"new")
        vol.unlink("/docs/unsent")

    assert "trash" not in run("restore", "v.vol", "/never")[1]
    status, output = run("restore", "v.vol", "/docs/unsent")
    assert (status, "/docs/unsent" in run(*hint(output, "trash"))[1]) == (1, True)
    assert "v.vol:/back/docs\n" in run("trash", "restore", "--to", "back", "v.vol", "docs/")[1]
    assert Path("a/back/docs/unsent").read_text() == "new"


@on_recommended
@pytest.mark.parametrize("nodes", [PLAIN + TRASH, PLAIN], ids=["both", "off-site"])
def test_trash_restore_names_the_offsite_copy_unless_that_lacks_the_path(create, run, nodes):
    create(nodes)
    assert "--list" not in run("trash", "restore", "v.vol", "/never")[1]
    status, output = run("trash", "restore", "v.vol", "/docs/one")
    assert (status, run(*hint(output, "--list"))[0]) == (1, 0)
    os.rename("far", "unplugged")
    assert "may have" in run("trash", "restore", "v.vol", "/never")[1]
