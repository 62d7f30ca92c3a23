"""Our overrides compared with the installed fsspec and universal_pathlib, so that a new release fails here by name."""

import asyncio
import io
from contextlib import closing
from inspect import Parameter, getattr_static, isroutine, signature
from pathlib import PurePosixPath

import pytest
from fsspec import AbstractFileSystem
from fsspec.asyn import AsyncFileSystem
from fsspec.callbacks import Callback
from fsspec.transaction import Transaction
from upath import UPath

from tests.support.mirror_kinds import RECOMMENDED
from volgraph.fsspec import VolumeFileSystem
from volgraph.fsspec.names import BLOCKING_METHODS
from volgraph.fsspec.transaction import VolumeTransaction
from volgraph.upath import VolumePath

BASES = {VolumeFileSystem: AsyncFileSystem, VolumeTransaction: Transaction, VolumePath: UPath}
COROUTINES = {name: f"_{name}" for name in (*BLOCKING_METHODS, "rm", "walk")} | {"find": "_consistent_find"}
"""The coroutine behind each blocking method."""

PRIVATE_OVERRIDES = {
    VolumeFileSystem: {
        # What every backend implements.
        *("_strip_protocol", "_get_kwargs_from_urls", "_open", "_info", "_ls", "_mkdir", "_makedirs"),
        *("_cat_file", "_pipe_file", "_cp_file", "_get_file", "_put_file", "_rm_file"),
        # fsspec's defaults take an outage for a missing file or an empty directory.
        *("_exists", "_isdir", "_isfile", "_walk"),
        # They take an existing name for a pattern, follow symlinks to remove, or create any local name.
        *("_expand_path", "_copy", "_put", "_get", "_rm"),
        # They show the hidden files of transactions, or take a round trip for each directory or file.
        *("_glob", "_find", "_du"),
    },
    VolumeTransaction: set(),
    VolumePath: {"_transform_init_args", "_copy_from"},
}
TREE = {"/d/a": b"a", "/d/e/b": b"bb"}


def overrides(cls):
    """Return the names of the base's methods that `cls` replaces, except special methods."""
    base = BASES[cls]
    names = [name for name in dir(base) if not name.startswith("__") and isroutine(getattr_static(base, name))]
    return [name for name in names if getattr_static(cls, name) is not getattr_static(base, name)]


def parameters(function, *kinds):
    found = signature(function).parameters.values()
    return [each.name for each in found if each.kind in kinds]


def positional(function):
    return parameters(function, Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


def keywords(function):
    return set(parameters(function, Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY))


@pytest.fixture
def fs():
    with closing(VolumeFileSystem(RECOMMENDED.memory_volfile())) as opened:
        opened.pipe(TREE)
        yield opened


# --- signatures -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cls", "name"),
    [pytest.param(cls, name, id=f"{cls.__name__}.{name}") for cls in BASES for name in overrides(cls)],
)
def test_override_names_every_parameter_of_its_base(cls, name):
    """`**kwargs` does not count: it would ignore a new parameter, or pass it to a call that already has it."""
    own, base = getattr(cls, name), getattr(BASES[cls], name)
    assert positional(own)[: len(positional(base))] == positional(base)
    assert keywords(own) >= keywords(base)
    assert parameters(own, Parameter.VAR_KEYWORD) or not parameters(base, Parameter.VAR_KEYWORD)


@pytest.mark.parametrize("name", COROUTINES)
def test_coroutine_names_every_parameter_of_its_blocking_method(name):
    assert keywords(getattr(VolumeFileSystem, COROUTINES[name])) >= keywords(getattr(AbstractFileSystem, name))


@pytest.mark.parametrize("cls", BASES)
def test_private_overrides_are_the_listed_ones(cls):
    """A difference means that the base has dropped a hook, or has taken the name of one of our helpers."""
    assert {name for name in overrides(cls) if name.startswith("_")} == PRIVATE_OVERRIDES[cls]


def test_fsspec_generates_no_blocking_method_but_walk(fs):
    """Ctrl-C would not cancel the work of a generated method."""
    assert {name for name, value in vars(fs).items() if isroutine(value) and not name.startswith("_")} == {"walk"}


# --- arguments --------------------------------------------------------------------------------------------------------


def test_positional_arguments_have_the_order_of_the_blocking_method(fs, tmp_path):
    assert fs.du("/d", False, 1, True).keys() == {"/d", "/d/a", "/d/e"}
    with pytest.raises(FileNotFoundError):
        fs.cat_ranges(["/missing"], [0], [1], None, "raise")
    fs.pipe("/d/c", b"c")
    fs.get("/d", f"{tmp_path}/all", True)
    fs.get("/d/", f"{tmp_path}/top/", True, Callback(), 1)
    assert {each.name for each in (tmp_path / "top").iterdir()} == {"a", "c"}

    fs.copy("/d/", "/new/copied/", True, 1)
    fs.put(f"{tmp_path}/all/", "/new/put/", True, Callback(), 1)
    fs.put_file(f"{tmp_path}/all/e/b", "/new/b", progress := Callback())
    fs.mv("/new", "/moved", True, 1)
    assert fs.find("/moved") == ["/moved/b", "/moved/copied/a", "/moved/copied/c", "/moved/put/a", "/moved/put/c"]
    assert progress.value == 2
    fs.rm("/d", True, 1)
    assert fs.find("/d") == ["/d/e/b"]


def test_surplus_or_repeated_argument_raises_type_error(fs):
    with pytest.raises(TypeError):
        fs.makedirs("/new", True, 0o700)
    with pytest.raises(TypeError):
        fs.makedirs("/new", True, exist_ok=False)
    assert not fs.exists("/new")


@pytest.mark.parametrize(
    ("path", "options", "expected"),
    [
        ("/d", {}, ["/d"]),
        ("/d", {"recursive": True}, ["/d/a", "/d/e/b"]),
        ("/d/a", {"recursive": True}, ["/d/a"]),
        ("/d/*", {}, ["/d/a"]),
        ("/d/*", {"recursive": True}, ["/d/a", "/d/e/b"]),
        ("/d/*", {"recursive": True, "maxdepth": 1}, ["/d/a"]),
    ],
)
def test_expand_path_without_withdirs_agrees_with_fsspec(fs, path, options, expected):
    usual = AbstractFileSystem.expand_path(fs, [path], withdirs=False, **options)
    assert fs.expand_path(path, withdirs=False, **options) == usual == expected


def test_recursive_cat_reads_only_files(fs):
    fs.mkdir("/d/empty")
    fs.symlink("/d", "/d/e/loop")
    assert fs.cat("/d", recursive=True) == TREE
    assert fs.cat("/d/empty", recursive=True) == {}
    with pytest.raises(FileNotFoundError):
        fs.cat("/missing", recursive=True)


@pytest.mark.parametrize("name", ["x", "x[1]"])
def test_path_object_is_copied_like_its_string(fs, tmp_path, name):
    (tmp_path / name).write_bytes(b"own")
    (tmp_path / "x1").write_bytes(b"other")
    fs.pipe("/t/x1", b"other")
    fs.put(tmp_path / name, PurePosixPath("/t"))
    fs.put([tmp_path / name], "/listed/")
    fs.copy(PurePosixPath("/t", name), PurePosixPath("/copy"))
    fs.get(PurePosixPath("/t", name), tmp_path / "got")
    assert fs.cat_file("/copy") == fs.cat_file(f"/listed/{name}") == (tmp_path / "got").read_bytes() == b"own"


@pytest.mark.parametrize("batch_size", [None, -1, 1, 2])
def test_get_reports_each_path_with_any_batch_size(fs, tmp_path, batch_size):
    fs.get("/d", f"{tmp_path}/got", recursive=True, callback=(progress := Callback()), batch_size=batch_size)
    assert (progress.size, progress.value, (tmp_path / "got/e/b").read_bytes()) == (4, 4, b"bb")


def test_get_file_writes_to_outfile(fs):
    fs.get_file("/d/a", outfile=(file := io.BytesIO()))
    assert file.getvalue() == b"a"


def test_open_async_refuses_compression(fs):
    with pytest.raises(ValueError, match="compression"):
        asyncio.run(fs.open_async("/d/a", "wb", compression="gzip"))
    assert fs.cat("/d/a") == b"a"


def test_relative_upath_has_no_spec_in_its_string(tmp_path):
    root = UPath(f"volgraph://{tmp_path}/m.vol:")
    assert str(root) == f"volgraph://{tmp_path}/m.vol:/"
    assert [str(path.relative_to(root)) for path in (root, root / "d/a")] == [".", "d/a"]
