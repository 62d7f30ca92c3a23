"""The fsspec filesystem: its own abstract tests, URLs, loops, pickles, forks and transactions."""

import asyncio
import bz2
import errno
import gzip
import io
import lzma
import os
import pickle
import re
import signal
import subprocess
import sys
import threading
import zipfile
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import dask.bag
import dask.dataframe
import fsspec
import pandas
import pytest
from fsspec import AbstractFileSystem
from fsspec.generic import rsync
from fsspec.tests.abstract import (
    AbstractCopyTests,
    AbstractFixtures,
    AbstractGetTests,
    AbstractOpenTests,
    AbstractPipeTests,
    AbstractPutTests,
)
from upath import UPath

import volgraph
from tests.support.mirror_kinds import PAIR, MirrorKind, on_recommended
from tests.support.scenarios.serving import ServerProcess
from tests.support.waiting import until, wait_until
from volgraph.fsspec.files import PendingWrite
from volgraph.fsspec.filesystem import Info, VolumeFileSystem, _volumes
from volgraph.translators import DelayGen

BRICK = "volume brick\n  type storage/memory\nend-volume\n"
MEMORY = PAIR.memory_volfile()


@pytest.fixture
def fs(mirror_kind: MirrorKind) -> Iterator[VolumeFileSystem]:
    """An empty mirror in memory."""
    found = fsspec.filesystem("volgraph", spec=mirror_kind.memory_volfile())
    yield found
    found.close()


@pytest.fixture
def url(mirror_directory: Path) -> Iterator[str]:
    """`volgraph://SPEC:` of a mirror of directories."""
    spec = mirror_directory / "mirror.vol"
    spec.write_text((mirror_directory / "m.vol").read_text().replace("${dir}", str(mirror_directory)))
    yield f"volgraph://{spec}:"
    for volume in _volumes.get().values():
        volume.close()


class Conformance(AbstractFixtures):
    """The fixtures of fsspec's conformance suite."""

    @pytest.fixture
    def fs(self, request: pytest.FixtureRequest, mirror_kind: MirrorKind) -> Iterator[VolumeFileSystem]:
        """The many cases of glob expansion do not depend on the stack, so they get the fastest one."""
        tests_globs = request.node.originalname.endswith("_glob_edge_cases")
        with closing(
            fsspec.filesystem("volgraph", spec=BRICK if tests_globs else mirror_kind.memory_volfile())
        ) as found:
            yield found

    @pytest.fixture
    def fs_path(self) -> str:
        return "/tests"


class TestDefaultConformance(Conformance, AbstractGetTests, AbstractPutTests):
    pass


@on_recommended
class TestRecommendedConformance(Conformance, AbstractCopyTests, AbstractPipeTests, AbstractOpenTests):
    pass


# --- URLs ------------------------------------------------------------------------------------------------------------


@on_recommended
def test_url_selects_spec_and_path(url: str) -> None:
    with fsspec.open(f"{url}/new/folder/a.txt", "w") as file:
        file.write("text\n")
    fs, path = fsspec.url_to_fs(f"{url}/new/folder/a.txt")

    assert path == "/new/folder/a.txt"
    assert fs.unstrip_protocol(path) == f"{url}/new/folder/a.txt"
    assert fs.cat(f"{url}/new/folder/a.txt") == b"text\n"
    assert fs.glob("/new/**/*.txt") == [path]
    assert Path("a/new/folder/a.txt").read_bytes() == Path("b/new/folder/a.txt").read_bytes() == b"text\n"
    assert fsspec.url_to_fs("volgraph://mirror.vol:/")[0].volume is fs.volume


@pytest.mark.parametrize(
    ("url", "spec", "path"),
    [
        ("volgraph:///srv/m.vol:/a/b", "/srv/m.vol", "/a/b"),
        ("volgraph:///srv/m.vol:/", "/srv/m.vol", "/"),
        ("volgraph://gluster://host/id:/a", "gluster://host/id", "/a"),
        ("volgraph://gluster://host:24007/id:/a", "gluster://host:24007/id", "/a"),
        ("gluster://host:24007/id:/a/b", "gluster://host:24007/id", "/a/b"),
        ("volgraph:///srv/m.vol:", "/srv/m.vol", "/"),
        ("volgraph://gluster://host/id:", "gluster://host/id", "/"),
        ("volgraph:///srv/m.vol:/a:", "/srv/m.vol", "/a:"),
        ("volgraph:///a/b/", None, "/a/b"),
        ("/a:/b", None, "/a:/b"),
    ],
)
def test_url_splits_into_spec_and_path_at_colon_slash(url: str, spec: str | None, path: str) -> None:
    assert VolumeFileSystem._get_kwargs_from_urls(url).get("spec") == spec
    assert VolumeFileSystem._strip_protocol(url) == path


def test_spec_can_be_passed_as_storage_option(url: str) -> None:
    options = {"spec": "${dir}", "params": {"dir": os.getcwd()}}
    with fsspec.open("volgraph:///f", "wb", **options | {"spec": "m.vol"}) as file:
        file.write(b"text")
    for volume in _volumes.get().values():
        volume.close()

    assert fsspec.open(f"{url}/f").open().read() == b"text"
    with pytest.raises(ValueError, match="no volume is specified") as caught:
        fsspec.open("volgraph:///f").open()
    assert "storage_options={'spec'" in str(caught.value)


@pytest.fixture
def two_directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Path]]:
    """Two directories, each with a `mirror.vol` that uses relative paths. The first is the working directory."""
    directories = [tmp_path / "one", tmp_path / "two"]
    for directory in directories:
        (directory / "a").mkdir(parents=True)
        (directory / "b").mkdir()
        (directory / "mirror.vol").write_text(PAIR.disk_volfile())
    monkeypatch.chdir(directories[0])
    yield directories
    for volume in _volumes.get().values():
        volume.close()


@pytest.mark.parametrize(
    "filesystem",
    [
        lambda: fsspec.filesystem("volgraph", spec="mirror.vol"),
        lambda: fsspec.filesystem("volgraph", spec=Path("mirror.vol")),
        lambda: VolumeFileSystem("mirror.vol"),
        lambda: fsspec.url_to_fs("volgraph://mirror.vol:/")[0],
        lambda: fsspec.open("volgraph:///f", spec="mirror.vol").fs,
        lambda: UPath("volgraph:///f", spec="mirror.vol").fs,
    ],
)
def test_relative_spec_resolves_against_working_directory(
    two_directories: list[Path], filesystem: Callable[[], VolumeFileSystem]
) -> None:
    for directory in two_directories:
        os.chdir(directory)
        filesystem().pipe("/f", directory.name.encode())

    assert [(directory / "a/f").read_bytes() for directory in two_directories] == [b"one", b"two"]


def test_conflicting_spec_in_url_and_option_is_refused(two_directories: list[Path]) -> None:
    one, other = (str(directory / "m.vol") for directory in two_directories)

    assert fsspec.url_to_fs(f"volgraph://{one}:/x", spec=one)[0].spec == one
    with pytest.raises(OSError, match="omit one of them") as caught:
        fsspec.url_to_fs(f"volgraph://{one}:/x", spec=other)
    assert caught.value.errno == errno.EINVAL


def test_url_of_another_volume_raises_exdev(two_directories: list[Path]) -> None:
    fs, other = (fsspec.filesystem("volgraph", spec=f"{directory}/mirror.vol") for directory in two_directories)
    fs.pipe("/f", b"here")
    other.pipe("/f", b"there")
    url = f"volgraph://{two_directories[1]}/mirror.vol:/f"
    for use in (lambda: fs.rm(url), lambda: fs.cp("/f", url), lambda: fs.cat([url]), lambda: fs.open(url, "wb")):
        with pytest.raises(OSError, match="URL of another volume") as caught:
            use()
        assert (caught.value.errno, caught.value.filename) == (errno.EXDEV, url)

    os.symlink(two_directories[0], "same")
    assert (fs.cat("volgraph://same/mirror.vol:/f"), other.cat(url)) == (b"here", b"there")


def test_upath_of_another_volume_raises_exdev(two_directories: list[Path]) -> None:
    here, there = (UPath(f"volgraph://{directory}/mirror.vol:/f") for directory in two_directories)
    here.write_bytes(b"here")
    there.write_bytes(b"there")
    fs = here.fs
    fs.pipe("/g", b"g")
    for use in (fs.rm, fs.rm_file, fs.cat, partial(fs.cp, "/g"), partial(fs.mv, "/g"), partial(fs.open, mode="wb")):
        with pytest.raises(OSError, match="URL of another volume"):
            use(there)

    assert (fs.cat(here), there.read_bytes()) == (b"here", b"there")


@pytest.mark.parametrize("chain", ["", "simplecache::", "dir::"])
@pytest.mark.parametrize("kind", [list, tuple])
def test_url_list_spanning_two_volumes_is_refused(two_directories: list[Path], chain: str, kind: type) -> None:
    """fsspec opens all of them with the filesystem of the first."""
    one, other = (f"{chain}volgraph://{directory}/mirror.vol:/f" for directory in two_directories)
    attempts: list[Callable[[], object]] = [
        lambda: fsspec.open_files(kind([one, other]), "wb"),
        lambda: fsspec.core.get_fs_token_paths(kind([one, one, other])),
        lambda: dask.bag.read_text(kind([one, other])),
        lambda: dask.dataframe.read_csv(kind([one, other])),
        lambda: dask.dataframe.read_parquet(kind([one, other])),
    ]
    for attempt in attempts:
        with pytest.raises(OSError, match="same volume as the first URL"):
            attempt()


def test_hint_for_urls_of_two_volumes_works(two_directories: list[Path]) -> None:
    urls = [f"volgraph://{directory}/mirror.vol:/f" for directory in two_directories]
    with pytest.raises(OSError, match="same volume") as caught:
        fsspec.open_files(urls, "wb")
    first, second = re.findall(r"use (\[.*\]), or (dask.*\))", caught.value.strerror)[0]
    for number, each in enumerate(eval(first)):
        with each as file:
            file.write(b"a\n%d\n" % number)

    assert list(eval(second)["a"].compute()) == [0, 1]
    assert [(directory / "a/f").read_bytes() for directory in two_directories] == [b"a\n0\n", b"a\n1\n"]


def test_url_list_accepts_different_spellings_of_one_spec(
    two_directories: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    os.symlink(two_directories[0], "same")
    urls = [f"volgraph://{spec}:/f" for spec in ("mirror.vol", f"{two_directories[0]}/mirror.vol", "same/mirror.vol")]
    fsspec.filesystem("volgraph", spec="mirror.vol").pipe("/f", b"text")

    assert [file.open().read() for file in fsspec.open_files([*urls, "volgraph:///f"])] == [b"text"] * 4
    assert [file.open().read() for file in fsspec.open_files(["volgraph:///f", *urls], spec="mirror.vol")] == [
        b"text"
    ] * 4
    monkeypatch.setitem(fsspec.config.conf, "volgraph", {"spec": f"{two_directories[1]}/mirror.vol"})
    with pytest.raises(OSError, match="same volume") as caught:
        fsspec.open_files(["volgraph:///f", *urls])
    assert (caught.value.errno, caught.value.filename) == (errno.EXDEV, urls[0])


def test_configured_spec_resolves_against_working_directory(
    two_directories: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(fsspec.config.conf, "volgraph", {"spec": "mirror.vol"})
    first = fsspec.filesystem("volgraph")
    os.chdir(two_directories[1])

    assert (first.spec, fsspec.filesystem("volgraph").spec) == tuple(f"{each}/mirror.vol" for each in two_directories)


def test_pickled_objects_keep_their_volume_in_another_directory(two_directories: list[Path]) -> None:
    fs = fsspec.filesystem("volgraph", spec="mirror.vol")
    fs.pipe("/f", b"one")
    sent = [fs, fsspec.open("volgraph:///f", spec="mirror.vol"), UPath("volgraph:///f", spec="mirror.vol")]
    fs.close()
    code = """if True:
        import pickle, sys
        fs, file, path = pickle.load(sys.stdin.buffer)
        with file as opened:
            print(fs.cat("/f"), opened.read(), path.read_bytes())
        """
    done = subprocess.run(
        [sys.executable, "-c", code], input=pickle.dumps(sent), capture_output=True, cwd=two_directories[1], timeout=60
    )

    assert (done.stdout, done.stderr) == (b"b'one' b'one' b'one'\n", b"")


def test_double_colon_fails_in_url_but_works_in_path(url: str) -> None:
    with pytest.raises(TypeError, match="reads :: as a chain of URLs"):
        fsspec.open(f"{url}/std::vector.csv", "wb")
    fs = fsspec.filesystem("volgraph", spec="mirror.vol")
    with fs.open("/std::vector.csv", "wb") as file:
        file.write(b"text")
    assert fs.ls("/", detail=False) == ["/std::vector.csv"]


def test_unknown_storage_option_is_refused_by_name() -> None:
    for wrong in ({"spec": MEMORY, "parms": {}}, {"parms": {}}):
        with pytest.raises(TypeError, match="unknown storage option 'parms': volgraph accepts spec, top, params"):
            fsspec.open("volgraph:///f", **wrong)
    assert fsspec.filesystem("volgraph", spec=MEMORY, use_listings_cache=False, skip_instance_cache=True).spec == MEMORY


def test_auto_mkdir_false_creates_no_parent_directory(url: str) -> None:
    """fsspec consumes `auto_mkdir` itself instead of passing it on."""
    table, options = pandas.DataFrame({"a": [1]}), {"auto_mkdir": False}
    writes: list[Callable[[], object]] = [
        lambda: table.to_csv(f"{url}/none/f", storage_options=options),
        lambda: table.to_csv("volgraph:///none/f", storage_options=options | {"spec": "mirror.vol"}),
        lambda: table.to_parquet(f"{url}/none/f", storage_options=options),
        lambda: dask.dataframe.from_pandas(table).to_csv([f"{url}/none/f"], storage_options=options),
        lambda: fsspec.open(f"{url}/none/f", "wb", **options).open(),
        lambda: pickle.loads(pickle.dumps(fsspec.open(f"{url}/none/f", "wb", **options))).open(),
        lambda: fsspec.open_files([f"{url}/none/f"] * 2, "wb", **options)[1].open(),
        lambda: UPath(f"{url}/none/f", **options).write_bytes(b"text"),
    ]
    for write in writes:
        with pytest.raises(FileNotFoundError):
            write()
    with pytest.raises(TypeError, match="auto_mkdir must be True or False, not 'false'"):
        fsspec.open(f"{url}/none/f", "wb", auto_mkdir="false")
    assert os.listdir("a") == [".glusterfs"]
    table.to_csv(f"{url}/new/f")
    assert Path("a/new/f").exists()


@pytest.mark.parametrize(
    ("option", "coerced"),
    [
        ({"spec": b"m.vol"}, {"spec": "m.vol"}),
        ({"wait": "30"}, {"wait": 30}),
        ({"top": b"mirror"}, {"top": "mirror"}),
        ({"params": {"dir": 1.5}}, {"params": {"dir": "1.5"}}),
        ({"auto_mkdir": "off"}, {"auto_mkdir": False}),
    ],
)
def test_storage_options_are_coerced_to_their_types(option: Info, coerced: Info) -> None:
    """fsspec's configuration files hold only strings."""
    assert fsspec.filesystem("volgraph", **{"spec": "m.vol"} | option) is fsspec.filesystem(
        "volgraph", **{"spec": "m.vol"} | coerced
    )


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ({"spec": 5}, "spec must be a path, .*, not 5"),
        ({"wait": "soon"}, "wait is a number of seconds: write 30, not 'soon'"),
        ({"wait": [30]}, "wait is a number of seconds"),
        ({"top": 5}, "top must be the name of a volume in the spec"),
        ({"params": "dir=x"}, "params has values by their names: write {'dir': '/srv'}, not a str"),
        ({"params": {"dir": ["x"]}}, "params has texts, paths and numbers"),
        ({"asynchronous": "perhaps"}, "asynchronous must be True or False, not 'perhaps'"),
    ],
)
def test_invalid_option_value_error_names_the_option(option: Info, message: str) -> None:
    for use in (fsspec.filesystem, lambda _, **options: fsspec.open("volgraph:///f", **options)):
        with pytest.raises(TypeError, match=message):
            use("volgraph", **{"spec": MEMORY} | option)


def test_options_can_be_passed_positionally() -> None:
    assert VolumeFileSystem(MEMORY, "mirror", {}, "30") is VolumeFileSystem(MEMORY, top="mirror", params={}, wait=30)
    with pytest.raises(TypeError, match="multiple values"):
        VolumeFileSystem(MEMORY, spec=MEMORY)


def test_gluster_url_fetches_spec_from_server(tmp_path: Path) -> None:
    (tmp_path / "brick").mkdir()
    server = ServerProcess.brick(tmp_path / "brick")
    server.spec = server.spec.replace("  subvolumes", f"  option volume-filename {tmp_path}/client.vol\n  subvolumes")
    with server:
        options = {"remote-host": "127.0.0.1", "remote-port": server.port, "remote-subvolume": "brick"}
        lines = [f"option {key} {value}\n" for key, value in options.items()]
        (tmp_path / "client.vol").write_text(f"volume far\ntype protocol/client\n{''.join(lines)}end-volume\n")
        url = f"gluster://127.0.0.1:{server.port}/any:/folder"
        fs, path = fsspec.url_to_fs(f"volgraph://{url}/f")
        fs.pipe(path, b"text")
        pandas.DataFrame({"a": [1]}).to_csv(f"{url}/t.csv", index=False)
        (UPath(url) / "g").write_bytes(fs.cat(f"{url}/f"))
        assert fsspec.url_to_fs(url) == (fs, "/folder")
        fs.close()

    directory = tmp_path / "brick/folder"
    assert {file.name: file.read_text() for file in directory.iterdir()} == {
        "f": "text",
        "g": "text",
        "t.csv": "a\n1\n",
    }


def test_derived_upaths_keep_their_volume(url: str) -> None:
    directory = UPath(f"{url}/") / "folder"
    directory.mkdir()
    (directory / "a.txt").write_text("text")
    (directory / "a.txt").rename(directory / "b.txt")

    assert [each.name for each in directory.iterdir()] == ["b.txt"]
    assert str(directory / "b.txt") == f"{url}/folder/b.txt"
    assert UPath(str(directory / "b.txt")).read_bytes() == b"text"
    assert pickle.loads(pickle.dumps(directory / "b.txt")).read_text() == "text"
    assert list(directory.parent.rglob("*.txt")) == [directory / "b.txt"]


@on_recommended
def test_upath_remove_and_replace_behave_like_pathlib(url: str) -> None:
    directory = UPath(f"{url}/folder")
    directory.mkdir()
    (directory / "new").write_text("new")
    (directory / "old").write_text("old")
    (directory / "new").replace(directory / "old")
    directory.fs.volume.symlink("none", "/folder/dangling")
    with pytest.raises(OSError, match="not empty"):
        directory.rmdir()

    assert (directory / "old").read_text() == "new"
    (directory / "dangling").unlink()
    (directory / "dangling").unlink(missing_ok=True)
    with pytest.raises(FileNotFoundError):
        (directory / "dangling").unlink()
    with pytest.raises(NotADirectoryError):
        (directory / "old").rmdir(recursive=True)
    directory.rmdir(recursive=True)
    assert not directory.exists()


@on_recommended
def test_fsspec_rsync_takes_spec_from_url(url: str, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    (tmp_path / "new/f").write_text("text")
    with pytest.raises(ValueError, match=r"inst_kwargs=\{'default_method': 'options'\}"):
        rsync(f"file://{tmp_path}/new", f"{url}/new")
    rsync(f"file://{tmp_path}/new", f"{url}/new", inst_kwargs={"default_method": "options"})

    assert Path("a/new/f").read_text() == Path("b/new/f").read_text() == "text"


@on_recommended
@pytest.mark.parametrize(("compression", "module"), [("gzip", gzip), ("bz2", bz2), ("xz", lzma)])
def test_compressed_file_is_complete_on_close(url: str, compression: str, module: ModuleType) -> None:
    """Another process may read it before this one uses the volume again."""
    fs, _ = fsspec.url_to_fs(f"{url}/")
    for mode, data in (("wb", b"text"), ("w", "text")):
        with fs.open("/f", mode, compression=compression) as file:
            file.write(data)
        assert module.decompress(Path("a/f").read_bytes()) == b"text"
    with fs.transaction, fs.open("/held", "wb", compression=compression) as file:
        file.write(b"text")
    for name in ("/f", "/held"):
        with fs.open(name, compression=compression) as file:
            assert (isinstance(file, io.BufferedIOBase), file.read()) == (True, b"text")
    assert not fs.volume._wrapped._files


@pytest.mark.filterwarnings("ignore:unclosed")
def test_dropped_compressed_file_is_written_before_the_next_call(url: str) -> None:
    fs, _ = fsspec.url_to_fs(f"{url}/")
    fs.open("/f", "wb", compression="bz2").write(b"text")

    assert bz2.decompress(fs.cat("/f")) == b"text"


@on_recommended
def test_chained_cache_and_zip_urls_work(url: str) -> None:
    with fsspec.open(f"{url}/a.txt", "wb") as file:
        file.write(b"text")
    with fsspec.open(f"simplecache::{url}/a.txt") as file:
        assert file.read() == b"text"
    with fsspec.open(f"{url}/a.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("inner", b"text")
    with fsspec.open(f"zip://inner::{url}/a.zip") as file:
        assert file.read() == b"text"


# --- behaviour that fsspec's suite does not cover ---------------------------------------------------------------------


@on_recommended
def test_byte_ranges_follow_slice_semantics(fs: VolumeFileSystem) -> None:
    data = bytes(range(100))
    fs.pipe("/f", data)
    for start in (None, 0, 5, -5, 99, 200, -200):
        for end in (None, 0, 5, -5, 99, 200, -200):
            assert fs.cat_file("/f", start, end) == data[start:end]
    assert fs.read_block("/f", 5, 10) == data[5:15]
    assert fs.cat_ranges(["/f", "/none"], 0, 3)[0] == data[:3]


def test_invalid_argument_leaves_file_contents_intact(fs: VolumeFileSystem, tmp_path: Path) -> None:
    fs.pipe("/f", b"old")
    (tmp_path / "new").write_bytes(b"new")
    calls: list[Callable[[], object]] = [
        lambda: fs.pipe("/f", "text"),
        lambda: fs.pipe("/f", None),
        lambda: fs.pipe("/f", memoryview(b"text")[::2]),
        lambda: fs.pipe("/f", b"new", mode="creat"),
        lambda: fs.put_file(f"{tmp_path}/new", "/f", mode="creat"),
        lambda: fs.put(f"{tmp_path}/none", "/f"),
        lambda: fs.write_text("/f", b"bytes"),
        lambda: fs.write_text("/f", "ä", encoding="ascii"),
        lambda: fs.open("/f", "w", encoding="none"),
        lambda: fs.open("/f", "w", newline="none"),
        lambda: fs.open("/f", "wb", compression="none"),
        lambda: fs.open("/f", "wb", block_size="none"),
    ]
    for call in calls:
        with pytest.raises((TypeError, ValueError, LookupError, FileNotFoundError)):
            call()
        assert fs.cat("/f") == b"old"


@on_recommended
def test_copying_file_onto_itself_is_refused(fs: VolumeFileSystem) -> None:
    fs.pipe({"/d/f": b"text", "/d/e/g": b"more"})
    fs.volume.symlink("f", "/d/soft")
    fs.volume.link("/d/f", "/d/hard")
    copies = [("/d/f", path) for path in ("/d/f", "/d/soft", "/d/hard", "/d/e/../f")]
    for source, target in [*copies, ("/d/soft", "/d/f"), ("/d/*", "/d/")]:
        with pytest.raises(OSError, match="Cannot be copied onto or into itself") as caught:
            fs.cp(source, target, recursive="*" in source)
        assert caught.value.errno == errno.EINVAL

    assert fs.cat(["/d/f", "/d/e/g"]) == {"/d/f": b"text", "/d/e/g": b"more"}


@on_recommended
def test_put_and_get_refuse_local_paths_inside_bricks(url: str) -> None:
    """The copy would truncate its own source."""
    fs, _ = fsspec.url_to_fs(f"{url}/")
    fs.pipe({"/d/f": b"text"})
    for copy in (lambda: fs.put("a/d/f", "/d/f"), lambda: fs.get("/d/f", "b/d/f"), lambda: fs.get("/d/f", "a/new")):
        with pytest.raises(OSError, match="is inside one") as caught:
            copy()
        assert caught.value.errno == errno.EINVAL

    assert [fs.cat("/d/f"), Path("a/d/f").read_bytes(), Path("b/d/f").read_bytes()] == [b"text"] * 3


@on_recommended
def test_ls_info_mv_and_rm_handle_files_directories_and_symlinks(fs: VolumeFileSystem) -> None:
    fs.pipe({"/d/a": b"1", "/d/e/b": b"22"})
    fs.volume.symlink("a", "/d/soft")
    fs.volume.symlink("none", "/d/dangling")
    listed = {each["name"]: each for each in fs.ls("/d")}

    assert {name: (each["type"], each["islink"]) for name, each in listed.items()} == {
        "/d/a": ("file", False),
        "/d/e": ("directory", False),
        "/d/soft": ("file", True),
        "/d/dangling": ("other", True),
    }
    assert fs.ls("/d/a", detail=False) == ["/d/a"]
    for each in (fs.info("/d/dangling"), listed["/d/dangling"]):  # timestamps differ between replicas
        assert (each["type"], each["size"], each["destination"]) == ("other", 4, "none")
    assert (fs.du("/d/e"), fs.du("/d")) == (2, 1 + 1 + 2 + len("none"))
    assert [fs.exists(path) for path in ("/d/soft", "/d/dangling", "/d/a/below", "/none")] == [
        True,
        False,
        False,
        False,
    ]
    fs.touch("/d/a", truncate=False)
    assert fs.modified("/d/a") <= fs.created("/d/a")
    assert fs.cat("/d/a") == b"1"
    fs.mv("/d/a", "/d/e")
    fs.mv("/d/e", "/moved/here")
    with pytest.raises(FileNotFoundError):
        fs.mv("/none", "/new/none")
    assert not fs.exists("/new")
    assert fs.find("/moved") == ["/moved/here/a", "/moved/here/b"]
    for path, error in (("/moved", IsADirectoryError), ("/none", FileNotFoundError)):
        with pytest.raises(error):
            fs.rm(path)
    fs.rm("/moved", recursive=True)
    fs.rm_file("/d/soft")
    with pytest.raises(FileExistsError):
        fs.mkdir("/d")
    with pytest.raises(OSError, match="not empty"):
        fs.rmdir("/d")
    with pytest.raises(FileNotFoundError):
        fsspec.filesystem("volgraph", spec=fs.spec, auto_mkdir=False).pipe("/no/such", b"")
    fs.rm("/d/*")
    assert fs.find("/", withdirs=True) == ["/", "/d"]


TREE = {"/a": b"a", "/d/b": b"b", "/d/e/b": b"deep", "/d/e/f/g": b"deeper"}


@on_recommended
@pytest.mark.parametrize(
    ("source", "target", "options", "moved"),
    [
        ("/d/*", "/d/", {"recursive": True}, {}),
        ("/a", "/a", {}, {}),
        ("/d", "/n", {"recursive": True, "maxdepth": 1}, {"/d/b": "/n/b", "/d/e/b": "/n/e/b", "/d/e/f/g": "/n/e/f/g"}),
        ("/d/*", "/n", {}, {"/d/b": "/n/b", "/d/e/b": "/n/e/b", "/d/e/f/g": "/n/e/f/g"}),
        ("/d/**", "/n", {"recursive": True}, {path: f"/n{path}" for path in TREE if path != "/a"}),
        ("/?", "/n/", {}, {path: f"/n{path}" for path in TREE}),
        ("/[a]", "/n", {}, {"/a": "/n/a"}),
        (["/a", "/d/e/f/g"], "/n", {}, {"/a": "/n/a", "/d/e/f/g": "/n/g"}),
        (["/a", "/d/b"], ["/n", "/m"], {}, {"/a": "/n", "/d/b": "/m"}),
    ],
)
def test_mv_with_globs_and_lists_keeps_every_file(
    fs: VolumeFileSystem,
    source: str | list[str],
    target: str | list[str],
    options: dict[str, object],
    moved: dict[str, str],
) -> None:
    fs.pipe(TREE)
    fs.mv(source, target, **options)

    assert fs.cat("/", recursive=True, on_error="omit") == {moved.get(path, path): data for path, data in TREE.items()}


@pytest.mark.parametrize(
    ("sources", "targets"),
    [(["/a", "/d/b"], ["/d/b", "/a"]), (["/a", "/d/b"], ["/n", "/n"]), (["/d/b", "/d/e/b"], "/n")],
)
def test_mv_that_would_lose_a_file_is_refused(
    fs: VolumeFileSystem, sources: list[str], targets: list[str] | str
) -> None:
    fs.pipe(TREE)
    with pytest.raises(OSError, match="one of them would be lost") as caught:
        fs.mv(sources, targets)

    assert caught.value.errno == errno.EINVAL
    assert fs.cat("/", recursive=True, on_error="omit") == TREE


@on_recommended
def test_rm_removes_only_requested_paths_and_depth(fs: VolumeFileSystem) -> None:
    fs.pipe({**TREE, "/d/empty/f": b""})
    fs.rm("/d/empty/f")
    fs.rm("/d", recursive=True, maxdepth=1)
    assert fs.find("/d", withdirs=True) == ["/d", "/d/e", "/d/e/b", "/d/e/f", "/d/e/f/g"]
    with pytest.raises(FileNotFoundError):
        fs.rm("", recursive=True)
    fs.rm("/d/**", recursive=True)
    assert fs.find("/") == ["/a"]


@pytest.mark.parametrize("missing", ["/run[1]", "/run?", "/run[1]/f", "/run[1]/*", ["/run[1]"], "/run[0-9]*"])
def test_rm_treats_only_star_as_wildcard(fs: VolumeFileSystem, missing: str | list[str]) -> None:
    """zarr removes the path of a new array, and of each all-zero chunk, without checking that it exists."""
    fs.pipe("/run1/f", b"")
    with pytest.raises(FileNotFoundError):
        fs.rm(missing, recursive=True)
    fs.pipe("/run[1]/g", b"")
    fs.rm("/run[1]/*")
    assert fs.find("/") == ["/run1/f"]
    with pytest.raises(FileNotFoundError, match=re.escape("fs.rm(fs.glob(pattern))")):
        fs.rm("/run1/?")
    fs.rm(fs.glob("/run1/?"))
    assert fs.find("/") == []


@on_recommended
@pytest.mark.parametrize(
    ("path", "maxdepth"), [("/t", 3), ("/t/link", 3), ("/t/**/x", None), ("/t/*/x", None), ("/*", 5), ("/t/**", None)]
)
def test_recursive_rm_does_not_follow_discovered_symlinks(
    fs: VolumeFileSystem, path: str, maxdepth: int | None
) -> None:
    fs.pipe({"/in/keep/x": b"", "/in/d/t/own/x": b""})
    fs.symlink("/in/keep", "/in/d/t/link")
    fs.symlink("/in/d", "/named")
    before = fs.find("/in/d")

    fs.rm(f"/named{path}", recursive=True, maxdepth=maxdepth)
    assert fs.exists("/in/keep/x")
    assert fs.find("/in/d") != before


@on_recommended
def test_copies_sharing_a_path_run_in_order(fs: VolumeFileSystem) -> None:
    data = {name: name.encode() * (300_000 - number) for number, name in enumerate(("/0", "/1", "/2"))}
    for _ in range(5):
        fs.pipe(data)
        fs.cp(["/1", "/0"], ["/2", "/1"])
        assert fs.cat(["/1", "/2"]) == {"/1": data["/0"], "/2": data["/1"]}


def test_name_of_a_writer_is_its_final_path(fs: VolumeFileSystem) -> None:
    with fs.transaction, fs.open("/held", "wb") as held:
        assert held.name == "/held"
    with fs.open("/a", "wb") as plain, fs.volume.open("/b", "wb", buffering=-1) as own:
        assert (plain.name, own.name) == ("/a", "/b")
    with fs.volume.open("/c", "wt") as text:
        assert text.name == "/c"


@pytest.mark.parametrize(("source", "target"), [("", ""), ("/", ""), ("", "/"), ("", "/new")])
def test_directory_with_brackets_is_copied_like_any_other(
    fs: VolumeFileSystem, tmp_path: Path, source: str, target: str
) -> None:
    def copied(name: str) -> list[str]:
        local, own = tmp_path / str(len(name)), f"/{len(name)}"
        fs.pipe({f"{own}/{name}/e/f": b"", f"{own}/{name}/g": b"", f"{own}/cp/old": b"", f"{own}/put/old": b""})
        (local / "got").mkdir(parents=True)
        fs.cp(f"{own}/{name}{source}", f"{own}/cp{target}", recursive=True)
        fs.get(f"{own}/{name}{source}", f"{local}/got{target}", recursive=True)
        fs.get(f"{own}/{name}", f"{local}/{name}", recursive=True)
        fs.put(f"{local}/{name}{source}", f"{own}/put{target}", recursive=True)
        found = [each.removeprefix(own) for each in fs.find(own)] + [
            str(each.relative_to(local)) for each in local.rglob("*")
        ]
        return sorted(each.replace(name, "NAME") for each in found)

    assert copied("Rome [2019]") == copied("Rome 2019")


def test_brackets_are_literal_in_lists_and_glob_parents(fs: VolumeFileSystem, tmp_path: Path) -> None:
    for name in ("x1", "x[1]"):
        (tmp_path / name).write_text(name)
    fs.put([f"{tmp_path}/x1", f"{tmp_path}/x[1]"], "/t[1]/")
    fs.pipe("/t1/other", b"")
    fs.mv("/t[1]/*", "/moved/")
    fs.rm([])
    assert fs.find("/") == ["/moved/x1", "/moved/x[1]", "/t1/other"]
    for directory, name in (("d[1]", "right"), ("d1", "wrong")):
        (tmp_path / directory).mkdir()
        (tmp_path / directory / name).touch()
    fs.put(f"{tmp_path}/d[1]/*", "/put/")
    assert fs.find("/put") == ["/put/right"]


@on_recommended
def test_moving_symlink_onto_its_target_is_refused(fs: VolumeFileSystem) -> None:
    fs.pipe({"/trip/a": b"photo", "/trip/b": b"other"})
    fs.symlink("/trip/a", "/a")
    with pytest.raises(OSError, match="symlink to the file that it would replace"):
        fs.mv("/a", "/trip/")
    fs.mv("/a", "/trip/b")
    assert fs.cat("/trip/a") == fs.cat("/trip/b") == b"photo"


def test_existing_path_is_not_expanded_as_glob(fs: VolumeFileSystem, tmp_path: Path) -> None:
    """`report[1].csv` is what browsers call a second download; as a pattern it means `report1.csv`."""
    (tmp_path / "x[1]").write_bytes(b"own")
    (tmp_path / "x1").write_bytes(b"other")
    fs.put(f"{tmp_path}/x[1]", "/")
    fs.put(f"{tmp_path}/x[1]", "/x1")
    assert fs.cat("/x[1]") == fs.cat("/x1") == b"own"
    fs.pipe("/x1", b"other")

    fs.get("/x[1]", f"{tmp_path}/got")
    fs.cp("/x[1]", "/copy")
    fs.mv("/x[1]", "/*")
    assert (tmp_path / "got").read_bytes() == fs.cat("/copy") == fs.cat("/*") == b"own"
    fs.rm("/*")
    assert fs.find("/") == ["/copy", "/x1"]
    assert fs.cat("/x[1]") == {"/x1": b"other"}


@on_recommended
def test_transaction_commits_all_files_or_none(fs: VolumeFileSystem) -> None:
    fs.pipe("/a", b"old")
    with fs.transaction:
        for name in "ab":
            with fs.open(f"/{name}", "wb") as file:
                file.write(b"new")
        assert fs.cat("/a") == b"old"
        assert not fs.exists("/b")
    assert fs.cat(["/a", "/b"]) == {"/a": b"new", "/b": b"new"}
    with pytest.raises(KeyError), fs.transaction:
        with fs.open("/a", "wb") as file:
            file.write(b"newer")
        raise KeyError
    assert (fs.cat("/a"), fs.ls("/", detail=False)) == (b"new", ["/a", "/b"])


@on_recommended
def test_transaction_rollback_restores_removed_entries(fs: VolumeFileSystem) -> None:
    old = {"/set/k=1/old": b"1", "/set/k=2/old": b"2", "/set/k=3/old": b"3"}

    def replace() -> None:
        fs.rm("/set/k=1/old")
        fs.rm("/set/k=2", recursive=True)
        fs.rm_file("/set/k=3/old")
        fs.rmdir("/set/k=3")
        assert (fs.find("/set"), fs.exists("/set/k=2"), fs.exists("/set/k=3")) == ([], False, False)
        fs.pipe({"/set/k=1/old": b"again", "/set/k=2/new": b"new", "/set/k=4/dropped": b""})
        fs.rm("/set/k=4", recursive=True)

    fs.pipe(old)
    with suppress(KeyError), fs.transaction:
        replace()
        fs.rm("/", recursive=True)
        raise KeyError
    assert fs.cat(fs.find("/set")) == old
    with fs.transaction:
        replace()
    assert fs.cat(fs.find("/set")) == {"/set/k=1/old": b"again", "/set/k=2/new": b"new"}


@on_recommended
def test_transaction_covers_all_filesystem_instances_in_its_thread(url: str) -> None:
    def abort(fs: VolumeFileSystem, **options: object) -> None:
        with suppress(KeyError), fs.transaction:
            with fsspec.open(f"{url}/table", "wb", **options) as file:
                file.write(b"new")
            raise KeyError

    fs = fsspec.url_to_fs(url)[0]
    fs.pipe("/table", b"old")
    abort(fs, auto_mkdir=False)
    (worker := threading.Thread(target=abort, args=(fs,))).start()
    worker.join()
    assert fs.cat(fs.find("/")) == {"/table": b"old"}


def test_nested_transaction_commits_only_with_outer_one(fs: VolumeFileSystem) -> None:
    def save(path: str, fails: bool = False) -> None:
        with fs.transaction:
            fs.pipe(path, b"new")
            if fails:
                raise KeyError

    with suppress(KeyError), fs.transaction:
        save("/inner")
        fs.pipe("/outer", b"new")
        raise KeyError
    assert fs.find("/") == []
    with fs.transaction:
        save("/inner")
        with suppress(KeyError):
            save("/failed", fails=True)
        fs.pipe("/outer", b"new")
    assert fs.find("/") == ["/inner", "/outer"]


def test_transaction_refuses_to_move_or_copy_pending_write(fs: VolumeFileSystem) -> None:
    fs.pipe("/stage/table", b"old")
    with fs.transaction:
        fs.pipe("/stage/table", b"new")
        for attempt in (lambda: fs.cp("/stage/table", "/copy"), lambda: fs.mv("/stage", "/live")):
            with pytest.raises(OSError, match="move or copy it afterwards"):
                attempt()
    assert fs.cat(fs.find("/")) == {"/stage/table": b"new"}


@on_recommended
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP], ids=lambda number: number.name)
def test_signal_is_deferred_until_commit_completes(
    fs: VolumeFileSystem, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    def commit(held: PendingWrite, original=PendingWrite.commit) -> None:
        original(held)
        if held.path == "/a":
            signal.raise_signal(number)

    monkeypatch.setattr(PendingWrite, "commit", commit)
    original = signal.signal(number, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt), fs.transaction:
            [fs.pipe(path, b"new") for path in ("/a", "/b")]
        assert signal.getsignal(number) is signal.default_int_handler
    finally:
        signal.signal(number, original)
    assert fs.find("/") == ["/a", "/b"]


def test_transaction_commits_data_of_unclosed_file(fs: VolumeFileSystem) -> None:
    with fs.transaction, pytest.warns(ResourceWarning):
        fs.open("/a", "w").write("text")
    assert (fs.cat("/a"), fs.find("/")) == (b"text", ["/a"])


@on_recommended
def test_transaction_defers_writes_and_refuses_in_place_updates(fs: VolumeFileSystem, tmp_path: Path) -> None:
    fs.pipe({"/a": b"old", "/b": b"old"})
    (tmp_path / "new").write_bytes(b"new")

    def write() -> None:
        fs.pipe("/a", b"new")
        fs.put(str(tmp_path / "new"), "/d/put")
        fs.cp("/b", "/copy")
        fs.write_text("/text", "new")
        fs.touch("/b")
        with pytest.raises(FileExistsError):
            fs.pipe("/a", b"newer", mode="create")

    before = fs.cat("/", recursive=True, on_error="omit")
    with pytest.raises(KeyError), fs.transaction:
        write()
        for mode in ("r+b", "r+"):
            with pytest.raises(OSError, match="transaction cannot roll that back") as caught:
                fs.open("/a", mode)
            assert caught.value.errno == errno.EOPNOTSUPP
        raise KeyError
    assert fs.cat("/", recursive=True, on_error="omit") == before
    with fs.transaction:
        write()
    assert fs.cat("/", recursive=True, on_error="omit") == {
        "/a": b"new",
        "/b": b"",
        "/copy": b"old",
        "/d/put": b"new",
        "/text": b"new",
    }


def test_transaction_continues_after_failed_open(fs: VolumeFileSystem) -> None:
    fs.pipe("/a", b"old")
    with fs.transaction:
        for path, mode in (("/a/below", "wb"), ("/a", "xb")):
            with pytest.raises((NotADirectoryError, FileExistsError)):
                fs.open(path, mode)
        fs.pipe("/b", b"new")
    assert {path: fs.cat(path) for path in fs.find("/")} == {"/a": b"old", "/b": b"new"}


@on_recommended
def test_transactional_append_preserves_concurrent_append(fs: VolumeFileSystem) -> None:
    fs.pipe("/a", b"old")
    with fs.transaction:
        for path in ("/a", "/new/" + "ü" * 125):
            with fs.open(path, "ab") as file:
                file.write(b" new")
        with fs.volume.open("/a", "ab") as another:
            another.write(b" from another program")
        with pytest.raises(FileExistsError, match="File exists: '/a'"):
            fs.open("/a", "xb")
        with pytest.raises(IsADirectoryError):
            fs.open("/new", "wb")

    assert list(fs.cat("/", recursive=True, on_error="omit").values()) == [b"old from another program new", b" new"]


def test_io_error_is_raised_instead_of_empty_result(tmp_path: Path) -> None:
    """Otherwise zarr would create a new array, and `get` would copy half a tree."""
    spec = f"""
volume brick
  type storage/memory
end-volume
volume broken
  type debug/error-gen
  option failure 100
  option error-no EIO
  option trigger-file {tmp_path}/broken
  subvolumes brick
end-volume
"""
    fs = fsspec.filesystem("volgraph", spec=spec)
    fs.pipe("/d/f", b"text")
    Path(tmp_path / "broken").touch()
    queries: list[Callable[[], object]] = [
        lambda: fs.isfile("/d/f"),
        lambda: fs.isdir("/d"),
        lambda: fs.exists("/d/f"),
        lambda: list(fs.walk("/")),
        lambda: fs.find("/d"),
        lambda: fs.glob("/d/*"),
        lambda: fs.du("/d"),
        lambda: fs.get("/d", str(tmp_path / "got"), recursive=True),
        lambda: list(fs.get_mapper("/d")),
        lambda: "f" in fs.get_mapper("/d"),
    ]
    for query in queries:
        with pytest.raises(OSError, match="Input/output error"):
            query()
    Path(tmp_path / "broken").unlink()

    assert fs.find("/d") == ["/d/f"]
    assert (fs.isfile("/none"), fs.isdir("/d/f/below"), fs.find("/none"), list(fs.walk("/none", 1))) == (
        False,
        False,
        [],
        [],
    )
    fs.close()


@on_recommended
def test_traversal_enters_only_the_symlink_at_its_top(fs: VolumeFileSystem, tmp_path: Path) -> None:
    fs.pipe({"/d/old/f": b"text"})
    for target, path in ((".", "/d/self"), ("circle", "/d/circle"), ("..", "/d/up"), ("old", "/d/new"), ("d", "/e")):
        fs.volume.symlink(target, path)
    fs.get("/d/old", str(tmp_path / "got"), recursive=True)
    fs.get("/d/new", str(tmp_path / "got too"), recursive=True)

    assert fs.find("/d") == ["/d/circle", "/d/new", "/d/old/f", "/d/self", "/d/up"]
    assert {path for path, _, _ in fs.walk("/d")} == {"/d", "/d/old"}
    assert fs.glob("/**/f") == ["/d/old/f"]
    assert [each.read_bytes() for each in tmp_path.rglob("f")] == [b"text"] * 2


def test_walk_matches_local_filesystem(fs: VolumeFileSystem, tmp_path: Path) -> None:
    """This includes missing directories, and pruning by the caller."""
    local = fsspec.filesystem("file")
    tops = [(fs, "/top"), (local, f"{tmp_path}/top")]
    for each, top in tops:
        each.makedirs(f"{top}/a/b/c")
        each.makedirs(f"{top}/empty")
        each.pipe({f"{top}/f": b"text", f"{top}/a/b/g": b"text"})

    def pruned(each: AbstractFileSystem, top: str) -> list[object]:
        steps = []
        for step in each.walk(top):
            steps.append(step)
            if "b" in step[1]:
                step[1].remove("b")
        return steps

    errors: list[OSError] = []
    walks: list[Callable[[AbstractFileSystem, str], object]] = [
        *[
            lambda each, top, options=options, path=path: list(each.walk(top + path, **options))
            for path in ("", "/", "/a", "/f", "/none", "/f/below")
            for options in (
                {},
                {"topdown": False},
                {"maxdepth": 1},
                {"maxdepth": 2, "topdown": False},
                {"on_error": errors.append},
            )
        ],
        pruned,
        lambda each, top: [(path, list(dirs), list(files)) for path, dirs, files in each.walk(top, detail=True)],
    ]
    for walk in walks:
        ours, theirs = (
            sorted((path.removeprefix(top), sorted(dirs), sorted(files)) for path, dirs, files in walk(each, top))
            for each, top in tops
        )
        assert ours == theirs
    assert [type(error) for error in errors] == [FileNotFoundError, FileNotFoundError] + [NotADirectoryError] * 2
    for each, top in tops:
        with pytest.raises(FileNotFoundError):
            list(each.walk(f"{top}/none", on_error="raise"))


@on_recommended
def test_links_and_permissions_match_local_filesystem(fs: VolumeFileSystem, tmp_path: Path) -> None:
    results = []
    for each, top in ((fs, "/top"), (fsspec.filesystem("file"), f"{tmp_path}/top")):
        each.makedirs(f"{top}/d")
        each.pipe(f"{top}/f", b"text")
        each.link(f"{top}/f", f"{top}/d/hard")
        each.symlink(f"{top}/f", f"{top}/d/soft")
        each.symlink(f"{top}/none", f"{top}/d/dangling")
        each.chmod(f"{top}/d/hard", 0o640)
        for wrong in (
            lambda each=each, top=top: each.link(f"{top}/none", f"{top}/new"),
            lambda each=each, top=top: each.symlink(f"{top}/f", f"{top}/none/new"),
            lambda each=each, top=top: each.chmod(f"{top}/none", 0o640),
        ):
            with pytest.raises(FileNotFoundError):
                wrong()
        with pytest.raises(FileExistsError):
            each.symlink(f"{top}/f", f"{top}/d/hard")
        paths = [f"{top}/{name}" for name in ("f", "d/hard", "d/soft", "d/dangling", "none", "f/below")]
        results.append(
            (
                [(each.islink(path), each.lexists(path), each.exists(path)) for path in paths],
                [(oct(info["mode"]), info["nlink"], info["size"]) for info in map(each.info, paths[:3])],
                each.info(paths[2])["destination"].removeprefix(top),
            )
        )

    assert results[0] == results[1]


def test_get_file_creates_local_parent_directories(fs: VolumeFileSystem, tmp_path: Path) -> None:
    """`get` and most fsspec filesystems do the same."""
    fs.pipe("/f", b"text")
    fs.get_file("/f", f"{tmp_path}/new/folder/f")
    with pytest.raises(FileNotFoundError):
        fs.get_file("/none", f"{tmp_path}/other/f")

    assert (tmp_path / "new/folder/f").read_bytes() == b"text"
    assert os.listdir(tmp_path) == ["new"]


def test_failed_copy_leaves_no_partial_new_file(tmp_path: Path) -> None:
    """A destination that existed before is not removed."""
    spec = f"""
volume brick
  type storage/memory
end-volume
volume broken
  type debug/error-gen
  option failure 50
  option enable readv,writev
  option trigger-file {tmp_path}/broken
  subvolumes brick
end-volume
"""
    fs = fsspec.filesystem("volgraph", spec=spec)
    data = bytes(5 << 20)
    fs.pipe({"/large": data, "/old": b"old"})
    for name in ("large", "old"):
        (tmp_path / name).write_bytes(data)
    (tmp_path / "broken").touch()
    for copy in (
        lambda name: fs.get("/large", str(tmp_path / name)),
        lambda name: fs.put(str(tmp_path / "large"), f"/{name}"),
        lambda name: fs.cp("/large", f"/{name}"),
        lambda name: fs.pipe_file(f"/{name}", data),
    ):
        for name in ("new", "old"):
            with pytest.raises(OSError, match="Input/output error"):
                copy(name)
    (tmp_path / "broken").unlink()

    assert sorted(fs.ls("/", detail=False)) == ["/large", "/old"]
    assert sorted(os.listdir(tmp_path)) == ["large", "old"]
    fs.close()


@on_recommended
def test_failed_copy_does_not_remove_replaced_destination(fs: VolumeFileSystem, tmp_path: Path) -> None:
    fs.pipe("/f", b"text")

    class Replacing(fsspec.Callback):
        def relative_update(self, inc: int = 1) -> None:
            os.replace(tmp_path / "other", tmp_path / "got")
            raise InterruptedError

    (tmp_path / "other").write_bytes(b"other")
    with pytest.raises(InterruptedError):
        fs.get_file("/f", str(tmp_path / "got"), callback=Replacing())

    async def replacing(target: object) -> None:
        await fs._vol.rename("/f", "/put")
        raise InterruptedError

    with pytest.raises(InterruptedError):
        fs.volume._wait(fs._write_in_place, "/put", 0, replacing, "overwrite")

    assert (tmp_path / "got").read_bytes() == b"other"
    assert fs.cat("/put") == b"text"


SLOW = """
volume brick
  type storage/memory
end-volume
volume slow
  type debug/delay-gen
  option delay-percentage 100
  option enable unlink,writev
  subvolumes brick
end-volume
"""


def interrupt_at_delayed_fop(fs: VolumeFileSystem, call: Callable[[], object]) -> None:
    """Send SIGINT while `call` waits for a fop of the delay-gen. Return when all tasks of the call have ended."""
    sent, raised = threading.Event(), threading.Event()

    async def hold(node: DelayGen, fop: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not sent.is_set():
            sent.set()
            os.kill(os.getpid(), signal.SIGINT)
        await until(raised.is_set)
        return await fop(*args, **kwargs)

    fs.exists("/")  # opens the volume
    tasks = asyncio.all_tasks(fs.loop)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DelayGen, "_late", hold)
        with pytest.raises(KeyboardInterrupt):
            call()
        raised.set()
        wait_until(lambda: asyncio.all_tasks(fs.loop) <= tasks, "the end of the interrupted call")


def test_interrupt_cancels_the_running_operation(tmp_path: Path) -> None:
    fs = fsspec.filesystem("volgraph", spec=SLOW)
    fs.pipe({f"/d/{number}": b"" for number in range(200)})
    interrupt_at_delayed_fop(fs, lambda: fs.rm("/d", recursive=True))
    assert fs.find("/d") != []

    (tmp_path / "large").write_bytes(b"x" * (8 << 20))
    interrupt_at_delayed_fop(fs, lambda: fs.put(f"{tmp_path}/large", "/large"))
    assert not fs.exists("/large")
    fs.close()


def test_interrupt_during_create_leaves_no_file() -> None:
    fs = fsspec.filesystem("volgraph", spec=SLOW.replace("unlink,writev", "create"))

    def open_in_transaction() -> None:
        with fs.transaction:
            fs.open("/f", "wb")

    for call in (open_in_transaction, lambda: fs.pipe("/f", b"text")):
        interrupt_at_delayed_fop(fs, call)
        assert fs.ls("/") == []
    fs.close()


def test_transaction_does_not_defer_writes_of_other_threads(url: str) -> None:
    begun, written = threading.Event(), threading.Event()

    def fail_transaction() -> None:
        with pytest.raises(ZeroDivisionError), fsspec.url_to_fs(url)[0].transaction:
            with fsspec.open(f"{url}/half", "w") as file:
                file.write("half of it")
            begun.set()
            written.wait(30)
            raise ZeroDivisionError

    thread = threading.Thread(target=fail_transaction)
    thread.start()
    assert begun.wait(30)
    with fsspec.open(f"{url}/orders", "w") as file:
        file.write("mine")
    fs, _ = fsspec.url_to_fs(url)
    assert fs.cat("/orders") == b"mine"
    with fs.transaction, fs.open("/table", "wb") as file:
        file.write(b"whole")
    written.set()
    thread.join()

    assert fs.ls("/", detail=False) == ["/orders", "/table"]
    assert fs.cat("/table") == b"whole"


def test_abandoned_transaction_is_rolled_back_by_next_one(fs: VolumeFileSystem) -> None:
    fs.transaction.__enter__()  # as if `__exit__` were interrupted at its first line
    with fs.open("/f", "wb") as file:
        file.write(b"text")
    with fs.transaction:
        pass
    assert fs.ls("/") == []


def test_conflict_error_suggests_heal_info_command(url: str) -> None:
    """A bare "Input/output error" would suggest a failing disk."""
    for name in "ab":
        Path(name, "f").write_text(f"text of {name}")
    fs, _ = fsspec.url_to_fs(f"{url}/")
    fs.volume.heal(verify=True)
    for call in (lambda: fs.cat("/f"), lambda: fs.pipe("/f", b"new"), lambda: fs.rm("/f")):
        with pytest.raises(OSError, match=r"the copies differ: volgraph heal --info /.*/mirror\.vol") as caught:
            call()
        assert (caught.value.errno, caught.value.filename) == (errno.EIO, "/f")
        assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)  # as a pool of processes does
    with pytest.raises(OSError, match="the copies differ") as caught, fs.transaction:
        fs.rm("/f")
    assert "/f is not removed" in caught.value.__notes__[-1]
    assert [Path(name, "f").read_text() for name in "ab"] == ["text of a", "text of b"]


# --- edited specs -----------------------------------------------------------------------------------------------------


def test_edited_spec_applies_while_open_files_keep_old_volume(url: str) -> None:
    for name in "cd":
        os.mkdir(name)
    spec = Path("mirror.vol")
    text = spec.read_text()
    fs, _ = fsspec.url_to_fs(f"{url}/")
    with fs.open("/open", "wb") as file, fs.transaction:
        with fs.open("/held", "wb") as held:
            held.write(b"text")
        spec.write_text(text.replace("/a\n", "/c\n").replace("/b\n", "/d\n"))
        fs.pipe("/new", b"text")
        file.write(b"text")
    spec.touch()
    fs.pipe("/newer", b"text")

    assert [sorted(set(os.listdir(name)) - {".glusterfs"}) for name in "abcd"] == [
        *[["held", "open"]] * 2,
        *[["new", "newer"]] * 2,
    ]
    with volgraph.open_sync("mirror.vol") as same:
        assert sorted(same.listdir("/")) == ["new", "newer"]


def test_equivalent_spec_edit_reuses_volume(url: str) -> None:
    """A new volume would not know which replica is stale."""
    spec = Path("mirror.vol")
    text = spec.read_text()
    fs, _ = fsspec.url_to_fs(f"{url}/")
    volume = fs.volume
    for same in (text, f"# b is being repaired\n{text}", text.replace("\n", "\n\n  ")):
        Path("saved").write_text(same)
        os.replace("saved", spec)
        assert fs.volume is volume
    spec.write_text(text[:20])
    with pytest.raises(volgraph.SpecError):
        fs.exists("/f")
    spec.write_text(text)
    assert (fs.volume is volume, fs.exists("/f")) == (True, False)
    edit(spec)
    assert fs.volume is not volume


def edit(spec: Path) -> None:
    """Change the graph, but not the bricks."""
    old, new = "type cluster/afr", "type cluster/afr\n  option read-subvolume b"
    text = spec.read_text()
    spec.write_text(text.replace(new, old) if new in text else text.replace(old, new))


@on_recommended
def test_spec_edit_blocked_by_open_files_names_them(url: str) -> None:
    spec = Path("mirror.vol")
    fs, _ = fsspec.url_to_fs(f"{url}/")
    with fs.open("/f", "wb") as file:
        edit(spec)
        with pytest.raises(OSError, match=r"still uses for /f\. Close those files first, .*fs\.close\(\)") as caught:
            fs.exists("/f")
        file.write(b"text")

    assert (caught.value.errno, caught.value.filename) == (errno.EBUSY, str(spec.absolute()))
    assert fs.cat("/f") == b"text"
    edit(spec)
    with fs.open("/f") as file:
        edit(spec)
        fs.close()
        assert fs.cat("/f") == b"text"
    spec.unlink()
    assert fs.cat("/f") == b"text"


@pytest.mark.filterwarnings("ignore:unclosed")
def test_dropped_unclosed_files_do_not_block_spec_edit(url: str) -> None:
    """pandas drops Parquet files without closing them, so a notebook user has nothing to close."""
    frame = pandas.DataFrame({"a": [1, 2]})
    fs, _ = fsspec.url_to_fs(f"{url}/")

    def drop(mode: str) -> None:
        fs.open("/f", mode).write(b"text") if mode == "wb" else fs.open("/f").read()

    def drop_cycle() -> None:
        cycle: list[object] = [fs.open("/f")]
        cycle.append(cycle)

    frame.to_parquet(f"{url}/t")
    for use in (lambda: pandas.read_parquet(f"{url}/t"), lambda: drop("wb"), lambda: drop("rb"), drop_cycle):
        use()
        edit(Path("mirror.vol"))
        assert pandas.read_parquet(f"{url}/t").equals(frame)
    assert fs.cat("/f") == b"text"


# --- loops, threads and processes ------------------------------------------------------------------------------------


@on_recommended
def test_several_event_loops_share_one_volume(url: str) -> None:
    async def use(name: str) -> None:
        fs = fsspec.filesystem("volgraph", spec="mirror.vol", asynchronous=True)
        await fs._pipe({f"/{name}/{number}": b"text" for number in range(5)})
        assert len(await fs._find(f"/{name}")) == 5
        async with await fs.open_async(f"/{name}/0") as file:
            assert await file.read(2) + await file.read() == b"text"
        async with await fs.open_async(f"/{name}/new/file", "wb") as file:
            await file.write(b"text")
        assert await fs._cat([f"/{name}/1", f"/{name}/new/file"]) == {
            f"/{name}/1": b"text",
            f"/{name}/new/file": b"text",
        }

    users = [threading.Thread(target=lambda name=name: asyncio.run(use(name))) for name in "xyz"]
    for user in users:
        user.start()
    for user in users:
        user.join()

    fs = fsspec.filesystem("volgraph", spec="mirror.vol")
    assert len(fs.find("/")) == 18
    with volgraph.open_sync("mirror.vol") as same:
        assert sorted(same.listdir("/")) == ["x", "y", "z"]


def test_filesystem_and_open_reader_can_be_pickled(url: str) -> None:
    fs, _ = fsspec.url_to_fs(f"{url}/")
    fs.pipe("/f", b"0123456789")
    with fs.open("/f") as file:
        file.read(4)
        with pickle.loads(pickle.dumps(file)) as copied:
            assert (copied.read(), copied.size) == (b"456789", 10)
    assert pickle.loads(pickle.dumps(fs)) is fs
    assert fsspec.AbstractFileSystem.from_json(fs.to_json()) is fs


@on_recommended
def test_closed_filesystem_releases_bricks_and_reopens_on_use(url: str) -> None:
    fs, _ = fsspec.url_to_fs(f"{url}/")
    fs.pipe("/f", b"text")

    async def other_owner() -> bytes:
        async with volgraph.open("mirror.vol") as vol:
            assert vol.graph.node("a").type_name == "storage/posix"
            return await vol.read_bytes("/f")

    fs.close()
    assert asyncio.run(other_owner()) == b"text"
    assert fs.cat("/f") == b"text"


CHILD = """
import fsspec, os, sys
fs = fsspec.filesystem("volgraph", spec="mirror.vol")
fs.pipe("/f", b"text")
pid = os.fork()
if not pid:
    for each in (fs, fsspec.filesystem("volgraph", spec="mirror.vol")):
        try:
            print(each.cat("/f"), flush=True)
        except OSError as error:
            print(error, flush=True)
    sys.exit()
os.waitpid(pid, 0)
file = fs.open("/left-open", "wb")
file.write(b"held")
"""


@on_recommended
def test_forked_process_shares_bricks_of_parent(url: str, tmp_path: Path) -> None:
    """The parent also exits with an open file, and must neither hang nor lose its buffer."""
    done = subprocess.run([sys.executable, "-W", "ignore", "-c", CHILD], capture_output=True, text=True, timeout=60)

    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == ["b'text'"] * 2
    assert (tmp_path / "a/left-open").read_bytes() == b"held"


UNCLOSED = """
import fsspec, io, volgraph
kept = []
for mode, compression in (("w", None), ("wb", None), ("w", "gzip"), ("w", "bz2"), ("wb", "gzip")):
    file = fsspec.open(f"volgraph://mirror.vol:/{mode}-{compression}", mode, compression=compression).open()
    file.write("abc" if mode == "w" else b"abc")
    kept.append(file)
own = io.TextIOWrapper(io.BufferedWriter(volgraph.connect_sync("mirror.vol").open("/own", "w")))
own.write("abc")
"""


@on_recommended
def test_exit_flushes_unclosed_text_and_compressed_files(url: str) -> None:
    done = subprocess.run([sys.executable, "-c", UNCLOSED], capture_output=True, text=True, timeout=60)

    assert (done.returncode, done.stderr) == (0, "")
    assert Path("a/w-None").read_bytes() == Path("a/wb-None").read_bytes() == Path("a/own").read_bytes() == b"abc"
    assert gzip.decompress(Path("a/w-gzip").read_bytes()) == gzip.decompress(Path("a/wb-gzip").read_bytes()) == b"abc"
    assert bz2.decompress(Path("a/w-bz2").read_bytes()) == b"abc"


def test_importing_volgraph_does_not_import_fsspec() -> None:
    code = "import sys, volgraph; volgraph.connect_sync; print('fsspec' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)

    assert done.stdout.strip() == "False"


def test_missing_spec_is_not_reported_as_missing_file(url: str) -> None:
    """pyarrow and zarr would name only the path in the volume."""
    import pyarrow.dataset
    import zarr

    wrong = url.replace(".vol", "s.vol")
    spec = wrong.removeprefix("volgraph://").removesuffix(":")
    attempts: tuple[Callable[[], object], ...] = (
        lambda: fsspec.filesystem("volgraph", spec=spec).exists("/f"),
        lambda: pyarrow.dataset.dataset("/f", filesystem=fsspec.filesystem("volgraph", spec=spec)),
        lambda: zarr.open(f"{wrong}/f.zarr", mode="r"),
    )
    for attempt in attempts:
        with pytest.raises(OSError, match=r"No such spec \(is .*\.vol meant\?\)"):
            attempt()


@pytest.mark.parametrize("text", ["mirror.vol:/", "volgraph://mirror.vol:/photos"])
def test_url_passed_as_spec_gets_suggestion(text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mirror.vol").write_text(MEMORY)
    with pytest.raises(FileNotFoundError, match=r"is mirror\.vol meant\?"):
        volgraph.connect_sync(text)


@pytest.mark.parametrize("paths", [[""], ("",), ["/a", ""]])
def test_empty_path_in_list_does_not_remove_root(fs: VolumeFileSystem, paths: list[str]) -> None:
    fs.pipe({"/a": b"", "/d/b": b""})
    with pytest.raises(FileNotFoundError):
        fs.rm(paths, recursive=True)
    assert fs.find("/") == ["/a", "/d/b"]


@on_recommended
@pytest.mark.parametrize(("old", "new"), [("", "/d"), ([""], "/d"), ([""], ["/new"]), (["/a"], [""]), (["/d"], [""])])
def test_empty_path_neither_moves_nor_replaces_root(fs: VolumeFileSystem, old: object, new: object) -> None:
    fs.pipe({"/a": b"", "/d/b": b""})
    with pytest.raises(OSError):
        fs.mv(old, new, recursive=True)
    assert fs.find("/") == ["/a", "/d/b"]
