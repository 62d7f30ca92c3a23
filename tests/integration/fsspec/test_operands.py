"""No removal, copy or move reaches beyond its operands, or overwrites what it has just written."""

import errno
import json
import os
from contextlib import closing, nullcontext
from random import Random

import fsspec
import pytest
from upath import UPath

import volgraph
from tests.support.commands import command
from tests.support.listings import raw_listdir_sync
from tests.support.mirror_kinds import PAIR
from volgraph.fsspec import VolumeFileSystem
from volgraph.graph.staging import staged_name

TREE = {"/p/x": b"x", "/p/sub/z": b"z", "/q/x": b"other x"}
STAGED = staged_name(b"f", Random(0)).decode()


@pytest.fixture
def fs():
    with closing(VolumeFileSystem(PAIR.memory_volfile())) as fs:
        fs.pipe(TREE)
        yield fs


def contents(fs, top="/"):
    return {path: fs.cat_file(path) for path in fs.find(top)}


def local_contents(top):
    return {f"/{path.relative_to(top)}": path.read_bytes() for path in top.rglob("*") if path.is_file()}


# --- removals ---------------------------------------------------------------------------------------------------------

REMOVALS = {
    "rmtree": lambda fs, path: fs.volume.rmtree(path),
    "rm": lambda fs, path: fs.rm(path, recursive=True),
    "maxdepth": lambda fs, path: fs.rm(path, recursive=True, maxdepth=2),
    "list": lambda fs, path: fs.rm(["/p/sub", path, "/q"], recursive=True),
    "mapper": lambda fs, path: fs.get_mapper(path).clear(),
    "path object": lambda fs, path: UPath(path, protocol="volgraph", spec=fs.spec).rmdir(recursive=True),
}


@pytest.mark.parametrize("remove", REMOVALS)
def test_recursive_removal_of_dots_is_refused(fs, remove):
    for path in ("/p/..", "/p/sub/../", "/..", "/p/.", "/p/.//", "/."):
        with pytest.raises(OSError) as caught:
            REMOVALS[remove](fs, path)
        assert (path, caught.value.errno, contents(fs)) == (path, errno.EINVAL, TREE)


@pytest.mark.parametrize("path", ["/p/*/..", "/p/..", "."])
def test_transaction_and_pattern_refuse_dots_too(fs, path):
    with fs.transaction, pytest.raises(OSError) as caught:
        fs.rm(path, recursive=True)
    assert (caught.value.errno, contents(fs)) == (errno.EINVAL, TREE)


def test_removing_the_results_of_walks_spares_what_is_behind_a_symlink(fs):
    for listing in (fs.find, lambda top: fs.glob(f"{top}/**"), lambda top: fs.expand_path(f"{top}/*", recursive=True)):
        fs.makedirs("/scratch", exist_ok=True)
        fs.volume.symlink("../p", "/scratch/link")
        fs.rm(listing("/scratch"), recursive=True)
        assert contents(fs) == TREE


def test_walks_grow_with_the_number_of_entries(fs):
    for one in range(7):
        fs.pipe(f"/tree/{one}/file", b"x")
        for other in set(range(7)) - {one}:
            fs.volume.symlink(f"../{other}", f"/tree/{one}/to{other}")
    assert len(fs.find("/tree")) == len(fs.du("/tree", total=False)) == len(fs.glob("/tree/*/*")) == 49
    assert len(fs.expand_path("/tree/**", recursive=True)) == 1 + 7 + 49


# --- staged files -----------------------------------------------------------------------------------------------------


def test_listings_patterns_and_copies_omit_staged_files(fs):
    fs.volume.open(f"/q/{STAGED}", "xb").close()
    path = UPath("/q", protocol="volgraph", spec=fs.spec)
    assert fs.ls("/q", detail=False) == fs.find("/q") == fs.glob("/q/*") == list(fs.du("/q", total=False)) == ["/q/x"]
    assert [each.name for each in path.iterdir()] == ["x"]
    fs.cp("/q", "/copy", recursive=True)
    fs.rm("/q/*", recursive=True)
    assert (raw_listdir_sync(fs.volume, "/copy"), raw_listdir_sync(fs.volume, "/q")) == (["x"], [STAGED])


@pytest.mark.parametrize("in_transaction", [False, True])
def test_rmdir_removes_a_staged_file_only_once_it_has_expired(fs, in_transaction):
    fs.mkdir("/d")
    fs.volume.open(f"/d/{STAGED}", "xb").close()
    with fs.transaction if in_transaction else nullcontext():
        with pytest.raises(OSError, match=STAGED) as caught:
            fs.rmdir("/d")
        assert caught.value.errno == errno.ENOTEMPTY
        fs.volume.utime(f"/d/{STAGED}", (0, 0))
        fs.rmdir("/d")
    assert raw_listdir_sync(fs.volume) == ["p", "q"]


@pytest.mark.parametrize(
    ("path", "maxdepth", "left"), [("/q/*.csv", None, ["/q/x", "/q/y"]), ("/q", 1, []), ("/q/*", None, [])]
)
def test_removal_cancels_the_deferred_writes_that_it_covers(fs, path, maxdepth, left):
    with fs.transaction:
        fs.pipe({"/q/new.csv": b"new", "/q/y": b"y"})
        fs.rm(path, recursive=True, maxdepth=maxdepth)
    assert fs.find("/q") == left


def test_scrub_command_reports_leftovers_also_through_the_owner(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert command("init", "v.vol", "a", "b").returncode == 0
    with volgraph.open_sync("v.vol") as owner, volgraph.open_sync("v.vol") as second:
        owner.put(path := "/.t.csv.30df955d3f53", b"mine")
        assert second.scrub().leftovers == [path.encode()]
    done = command("scrub", "v.vol")
    assert (done.returncode, path in done.stdout) == (0, True)
    assert json.loads(command("scrub", "--format", "json", "v.vol").stdout)["leftovers"] == [path]


# --- copies and moves -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ending", ["sub/..", "sub/../", "."])
@pytest.mark.parametrize("slash", ["", "/"])
def test_source_that_ends_in_dots_is_copied_into_the_destination(fs, tmp_path, ending, slash):
    wanted = {"/x": b"x", "/sub/z": b"z"}
    fs.makedirs("/to/cp")
    fs.makedirs("/to/put")
    (tmp_path / "get").mkdir()

    fs.cp(f"/p/{ending}", f"/to/cp{slash}", recursive=True)
    fs.get(f"/p/{ending}", f"{tmp_path}/get{slash}", recursive=True)
    fs.put(f"{tmp_path}/get/{ending}", f"/to/put{slash}", recursive=True)

    assert local_contents(tmp_path) == {f"/get{name}": data for name, data in wanted.items()}
    assert contents(fs, "/to") == {f"/to/{top}{name}": data for top in ("cp", "put") for name, data in wanted.items()}


def test_two_sources_with_one_target_are_refused(fs, tmp_path):
    fs.get("/", str(tmp_path), recursive=True)
    sources, local = ["/p/x", "/q/x"], [f"{tmp_path}/p/x", f"{tmp_path}/q/x"]
    for call in (
        lambda: fs.cp(sources, "/to/"),
        lambda: fs.cp(["/p", "/q"], "/to/", recursive=True),
        lambda: fs.cp(sources, ["/to/x", "/to/./x"]),
        lambda: fs.put(local, "/to/"),
        lambda: fs.get(sources, f"{tmp_path}/to/"),
        lambda: fs.mv(sources, "/to/"),
        lambda: fs.mv(sources, ["/p/new", "/q/../p/new"]),
        lambda: fs.mv(["/p", "/q/x"], ["/to", "/to/x"]),
    ):
        with pytest.raises(OSError) as caught:
            call()
        assert (caught.value.errno, contents(fs), local_contents(tmp_path)) == (errno.EINVAL, TREE, TREE)


@pytest.mark.parametrize("link", ["symlink", "link"])
def test_targets_that_are_links_to_one_file_are_refused(fs, tmp_path, link):
    getattr(fs, link)("/q/x", "/q/z")
    (tmp_path / "x").write_bytes(b"old")
    getattr(os, link)(tmp_path / "x", tmp_path / "z")
    for copy, destination in ((fs.cp, "/q/"), (fs.get, f"{tmp_path}/")):
        with pytest.raises(OSError) as caught:
            copy(["/p/x", "/p/sub/z"], destination)
        assert caught.value.errno == errno.EINVAL
    assert (fs.cat("/q/x"), (tmp_path / "x").read_bytes()) == (b"other x", b"old")


@pytest.mark.parametrize(("source", "destination"), [("/p/", "/"), ("/p/*", "/q/.."), ("/p/", "/p/z")])
def test_copy_that_would_overwrite_an_unread_source_is_refused(fs, source, destination):
    fs.pipe({"/p/p/x": b"above", "/p/z/x": b"below"})
    before = contents(fs)
    with pytest.raises(OSError) as caught:
        fs.cp(source, destination, recursive=True)
    assert (caught.value.errno, contents(fs)) == (errno.EINVAL, before)


def test_one_source_may_be_given_twice(fs):
    fs.cp(["/p/x", "/p/./x", "/p/x"], ["/y"] * 3)
    assert fs.cat("/y") == b"x"


def test_move_of_dots_moves_nothing(fs):
    with pytest.raises(OSError) as caught:
        fs.mv(["/p/x", "/q/.."], "/to/")
    assert (caught.value.errno, contents(fs)) == (errno.EBUSY, TREE)


def test_move_creates_a_directory_only_for_a_source_that_exists(fs):
    with pytest.raises(FileNotFoundError) as caught:
        fs.mv(["/p/x", "/p/missing"], ["/one/x", "/two/x"])
    assert (caught.value.filename, fs.exists("/one/x"), fs.exists("/two")) == ("/p/missing", True, False)


def test_recursive_copy_enters_only_the_symlink_that_it_names(fs, tmp_path, caplog):
    fs.symlink("/p", "/q/link")
    fs.cp("/q", "/to", recursive=True)
    fs.get("/q/*", f"{tmp_path}/", recursive=True)
    assert (contents(fs, "/to"), local_contents(tmp_path)) == ({"/to/x": b"other x"}, {"/x": b"other x"})
    assert caplog.text.count("/q/link") == 2

    fs.cp("/q/link", "/named", recursive=True)
    assert fs.find("/named") == ["/named/sub/z", "/named/x"]


def test_copy_writes_through_a_symlink_in_its_destination_as_it_would_locally(fs, tmp_path):
    local = fsspec.filesystem("file", auto_mkdir=True)
    for each, top in ((fs, ""), (local, tmp_path)):
        each.pipe({f"{top}/from/x": b"new", f"{top}/outside": b"old", f"{top}/to/y": b"y"})
        each.symlink(f"{top}/outside", f"{top}/to/x")
        each.cp(f"{top}/from/", f"{top}/to", recursive=True)
        assert (each.cat(f"{top}/outside"), each.islink(f"{top}/to/x")) == (b"new", True)
