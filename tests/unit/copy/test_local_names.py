"""A name that the destination cannot store, or that collides there, fails alone and overwrites nothing."""

import errno
import os
import posixpath

import pytest

from tests.support.folding import files_in, fold_names
from volgraph.copy import Copy, LocalTree, VolumeTree
from volgraph.fsspec import VolumeFileSystem
from volgraph.graph import host
from volgraph.graph.runtime.local_names import LocalNames, NameCollision

NOT_ON_WINDOWS = (
    *("a\\b", "..\\up", "C:x", "good:stream", "NUL", "con.txt", "Com1 .a", "good.", "good ", "...", "\udcff", "a\n"),
    *(f"a{each}" for each in '*?"<>|'),
)


class RemoteTree(VolumeTree):
    is_remote = True


@pytest.fixture
def fs(tmp_path_factory):
    spec = tmp_path_factory.mktemp("spec") / "m.vol"
    spec.write_text("volume m\n type storage/memory\nend-volume\n")
    fs = VolumeFileSystem(spec=str(spec))
    yield fs
    fs.close()


@pytest.fixture
def out(tmp_path):
    (tmp_path / "out").mkdir()
    return tmp_path / "out"


@pytest.fixture
def folding(out, monkeypatch):
    fold_names(monkeypatch, out)
    return out


@pytest.fixture(params=["copy_out", "concurrent", "get", "get_file"])
def copy(request, fs, out):
    """Return a function that writes files, copies them all to `out`, and returns the errnos."""

    def copy(*paths):
        errors = []
        for path in paths:
            fs.volume.makedirs(posixpath.dirname(f"/t/{path}"), exist_ok=True)
            fs.volume.write_bytes(f"/t/{path}", host.fsencode(path))
        if request.param == "copy_out":
            fs.volume.copy_out("/t", out, on_error=errors.append)
        elif request.param == "concurrent":
            copying = Copy(RemoteTree(fs.volume._wrapped), LocalTree(), on_error=errors.append)
            fs.volume._wait(lambda: copying.run("/t", str(out)))
        else:
            for path in [""] if request.param == "get" else paths:
                try:
                    getattr(fs, request.param)(f"/t/{path}", f"{out}/{path}", recursive=True)
                except OSError as error:
                    errors.append(error)
        return {error.errno for error in errors}

    return copy


@pytest.mark.parametrize(
    "pair",
    [
        ("A", "a"),
        ("D/one", "d/two"),
        ("D/f", "d/f"),
        ("D/f", "d"),
        ("D", "d/f"),
        ("É", "é"),
        pytest.param(("\u304b\u3099", "\u304c"), marks=pytest.mark.linux),
        pytest.param(("1", "1."), marks=pytest.mark.linux),
    ],
    ids=ascii,
)
def test_one_of_two_colliding_names_is_copied_on_every_run(copy, folding, pair):
    refusals = [{errno.EEXIST}, {errno.EINVAL}] if "1." in pair else [{errno.EEXIST}]  # EINVAL if "1." comes first
    assert copy(*pair, "z") in refusals
    first = files_in(folding)
    assert first in [{name: name, "z": "z"} for name in pair]
    assert (copy(*pair, "z"), files_in(folding)) == ({errno.EEXIST}, first)


def test_existing_file_is_replaced_only_under_its_own_spelling(copy, folding):
    for name in ("MINE", "same"):
        (folding / name).write_text("old")

    assert copy("mine", "same") == {errno.EEXIST}
    assert files_in(folding) == {"MINE": "old", "same": "same"}


def test_links_replace_no_colliding_file(fs, folding):
    fs.pipe({"/t/HARD": b"1", "/t/SOFT": b"2", "/t/first": b"3"})
    fs.volume.link("/t/first", "/t/hard")
    fs.volume.symlink("first", "/t/soft")
    errors = []
    fs.volume.copy_out("/t", folding, on_error=errors.append)

    assert [error.errno for error in errors] == [errno.EEXIST] * 2
    assert files_in(folding) == {"HARD": "1", "SOFT": "2", "first": "3"}


@pytest.mark.linux
@pytest.mark.parametrize("path", ["dot.", "dot./f"])
def test_name_that_would_be_shortened_is_refused(copy, folding, path):
    assert (copy(path, "z"), os.listdir(folding)) == ({errno.EINVAL}, ["z"])


@pytest.mark.parametrize("below", ["", "/f"], ids=["files", "directories"])
def test_names_that_windows_cannot_store_are_refused(copy, out, monkeypatch, below):
    monkeypatch.setattr(host, "IS_WINDOWS", True)
    errnos = copy("good", "console", *(name + below for name in NOT_ON_WINDOWS))

    assert errnos - {errno.EILSEQ} == {errno.EINVAL}
    assert (os.listdir(out.parent), sorted(os.listdir(out))) == (["out"], ["console", "good"])
    assert (out / "good").read_text() == "good"


@pytest.mark.slow
@pytest.mark.linux
def test_ordinary_file_system_takes_every_name(copy, out):
    names = ("A", "a", "e\u0301", "é", "good", *NOT_ON_WINDOWS)

    assert copy(*names) == copy(*names) == set()
    assert {each.name: os.fsdecode(each.read_bytes()) for each in out.iterdir()} == {name: name for name in names}


@pytest.mark.skipif(not host.IS_WINDOWS, reason="only Windows has 8.3 aliases")
def test_short_alias_does_not_replace_its_file(copy, out):
    import ctypes

    (out / "a long name.text").write_text("old")
    short = ctypes.create_unicode_buffer(1000)
    ctypes.windll.kernel32.GetShortPathNameW(str(out / "a long name.text"), short, len(short))
    if "~" not in (alias := os.path.basename(short.value)):
        pytest.skip("this drive has no 8.3 aliases")

    assert (copy(alias), files_in(out)) == ({errno.EEXIST}, {"a long name.text": "old"})


@pytest.mark.parametrize("folds", [True, pytest.param(False, marks=pytest.mark.linux)])
def test_directory_is_listed_once_and_only_if_it_folds(fs, out, monkeypatch, folds):
    fs.pipe({f"/t/{number}{letter}": b"x" for number in range(10) for letter in ("aA" if folds else "ab")})
    if folds:
        fold_names(monkeypatch, out)
    listed, listdir = [], os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: listed.append(path) or listdir(path))

    for _ in range(2):
        assert fs.volume.copy_out("/t", out, on_error=lambda error: None).failed == 10 * folds
    assert listed.count(str(out)) == 2 * folds


def test_removed_name_collides_with_its_successor(folding):
    names, upper, lower = LocalNames(), str(folding / "A"), str(folding / "a")
    os.mkdir(upper)
    names.refuse_collision(upper)
    os.rmdir(upper)
    names.record_removal(upper)
    names.create(lower, lambda: os.mkdir(lower))

    names.refuse_collision(lower)
    with pytest.raises(NameCollision):
        names.refuse_collision(upper)


@pytest.mark.skipif(not (host.IS_LINUX or host.IS_WINDOWS), reason="macOS needs the listing")
def test_replacing_files_lists_no_directory(copy, out, monkeypatch):
    names = ("写真1", "1~1", "a", "A" if host.IS_LINUX else "B")
    copy(*names)
    listed, listdir = [], os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: listed.append(path) or listdir(path))

    assert (copy(*names), listed) == (set(), [])


def test_name_created_after_the_listing_collides_only_with_other_spellings(folding):
    names = LocalNames()
    for name in ("a", "b"):
        (folding / name).touch()
        names.refuse_collision(str(folding / name))
        with pytest.raises(NameCollision):
            names.refuse_collision(str(folding / name.upper()))


def test_directory_that_the_caller_names_may_have_any_spelling(fs, folding):
    (folding / "Data").mkdir()
    fs.pipe("/data/x", b"x")
    fs.volume.copy_out("/data", folding / "data")
    fs.pipe({"/data/y": b"y", "/data/z": b"z"})
    fs.get("/data/y", str(folding / "data/y"))
    fs.get("/data/z", str(folding / "data"))

    assert files_in(folding) == {f"Data/{name}": name for name in "xyz"}
    with pytest.raises(NameCollision):
        fs.get("/data", str(folding), recursive=True)


@pytest.mark.parametrize("top", ["/d", "/d[1]"])
def test_get_writes_nothing_above_its_target(fs, out, top):
    fs.pipe({f"{top}/e/f": b"f", f"{top}/g": b"g"})

    fs.get(f"{top}/e/..", str(out), recursive=True)

    assert files_in(out.parent) == {f"{out.name}/e/f": "f", f"{out.name}/g": "g"}


def test_missing_source_stops_a_get(fs, out):
    fs.pipe("/f", b"f")

    with pytest.raises(FileNotFoundError):
        fs.get(["/missing", "/f"], [str(out / "missing"), str(out / "f")], batch_size=1)
    assert files_in(out) == {}
