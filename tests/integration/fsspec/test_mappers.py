"""The keys and the root of a mapper or a zarr store are names, never patterns. No key leaves its root."""

import pickle
from contextlib import closing

import fsspec
import pytest
import zarr

from tests.support.mirrors import recommended_memory_mirror
from volgraph import to_spec

FILES = {"/d1/ab": b"ab", "/d1/sub/ab": b"sub"}
PATTERNS = ["a*", "a?", "a[b]", "*/ab", "**"]
MAPPERS = {
    "method": lambda fs, root: fs.get_mapper(root),
    "function": lambda fs, root: fsspec.get_mapper(fs.unstrip_protocol(root)),
    "pickled": lambda fs, root: pickle.loads(pickle.dumps(fs.get_mapper(root))),
    "dir": lambda fs, root: fsspec.filesystem("dir", path=root, fs=fs).get_mapper(),
    "simplecache": lambda fs, root: fsspec.get_mapper(f"simplecache::{fs.unstrip_protocol(root)}"),
}
each_mapper = pytest.mark.parametrize("get_mapper", MAPPERS.values(), ids=MAPPERS)


@pytest.fixture
def fs(tmp_path):
    to_spec(recommended_memory_mirror()).save(spec := tmp_path / "m.vol")
    with closing(fsspec.filesystem("volgraph", spec=spec)) as opened:
        opened.pipe(FILES)
        yield opened


def contents(fs):
    return {path: fs.cat_file(path) for path in fs.find("/")}


@each_mapper
def test_missing_key_matches_no_other(fs, get_mapper):
    mapper = get_mapper(fs, "/d1")
    for key in PATTERNS:
        assert key not in mapper
        assert mapper.get(key) is None
        assert mapper.pop(key, None) is None
        for method in (mapper.__getitem__, mapper.__delitem__, mapper.pop):
            with pytest.raises(KeyError):
                method(key)
        with pytest.raises(KeyError):
            mapper.getitems([key])
        with pytest.raises(FileNotFoundError):  # as for any missing key
            mapper.delitems([key])
    assert contents(fs) == FILES


def test_getitems_omits_or_returns_missing_keys(fs):
    mapper = fs.get_mapper("/d1")
    assert mapper.getitems([*PATTERNS, "ab"], on_error="omit") == {"ab": b"ab"}
    assert {type(each) for each in mapper.getitems(PATTERNS, on_error="return").values()} == {KeyError}


@each_mapper
def test_existing_key_is_read_and_removed_alone(fs, get_mapper):
    mapper, values = get_mapper(fs, "/d1"), {key: key.encode() for key in PATTERNS}
    mapper.setitems(values)
    assert mapper.getitems(PATTERNS) == values
    assert mapper.pop("a*") == b"a*"
    del mapper["a?"]
    mapper.delitems(PATTERNS[2:])
    assert contents(fs) == FILES


@each_mapper
@pytest.mark.parametrize("root", ["/d*", "/d[1]"])
def test_root_matches_no_other_directory(fs, get_mapper, root):
    mapper = get_mapper(fs, root)
    mapper.clear()
    assert (len(mapper), mapper.get("ab")) == (0, None)
    mapper["new"] = b"new"
    with pytest.raises(KeyError):
        del mapper["ab"]
    assert dict(mapper) == {"new": b"new"}
    mapper.clear()
    assert contents(fs) == FILES


@each_mapper
@pytest.mark.parametrize("key", ["../ab", "x/../../ab"])
def test_key_cannot_leave_the_root(fs, get_mapper, key):
    mapper = get_mapper(fs, "/d1/sub")
    for call in (lambda: mapper[key], lambda: mapper.update({key: b"new"}), lambda: mapper.delitems([key])):
        with pytest.raises(ValueError, match="escapes"):
            call()
    assert contents(fs) == FILES


def test_path_cannot_leave_a_directory_file_system(fs):
    below = fsspec.filesystem("dir", path="/d1/../d1", fs=fs)
    with pytest.raises(ValueError, match="escapes"):
        below.open("../new", "wb")
    assert below.cat("sub/../ab") == b"ab"


def test_patterns_still_expand_beside_a_mapper(fs):
    mapper = fs.get_mapper("/d1")
    mapper.delitems(path.removeprefix("/d1/") for path in fs.expand_path("/d1/a*"))
    assert fs.cat("/d1/*/a?") == {"/d1/sub/ab": b"sub"}
    fs.rm("/d1/s*/ab")
    assert contents(fs) == {}


@pytest.mark.parametrize(
    "get_store", [MAPPERS["method"], lambda fs, root: fs.unstrip_protocol(root)], ids=["map", "url"]
)
def test_zarr_removes_only_the_array_that_it_names(fs, get_store):
    group = zarr.open_group(get_store(fs, "/z1"), mode="w")
    group.create_array("ab", shape=2, dtype="i1")[:] = 7
    before = contents(fs)
    del group["a*"]
    group.create_array("a*", shape=2, dtype="i1", overwrite=True)[:] = 0  # removes the chunk, which does not exist
    zarr.open_group(get_store(fs, "/z*"), mode="w")
    assert contents(fs).items() >= before.items()
