"""A volume looks the same from every operating system: identity, paths, attributes and text."""

import errno
import os
import pickle
import stat
from datetime import UTC, datetime
from pathlib import Path

import fsspec
import pytest

import volgraph
from volgraph.graph import host
from volgraph.translators import Memory

SPEC = "volume a\n type storage/memory\nend-volume\n"

without_uids = pytest.mark.skipif(host.HAS_UIDS, reason="the process has a uid")
not_on_linux = pytest.mark.skipif(host.IS_LINUX, reason="Linux refuses another uid")


@pytest.fixture
def vol():
    with volgraph.open_sync(SPEC) as vol:
        yield vol


@pytest.fixture
def spec(tmp_path):
    path = tmp_path / "my spec.vol"
    path.write_text(SPEC)
    return path


@pytest.fixture
def fs(spec):
    fs = fsspec.filesystem("volgraph", spec=spec)
    yield fs
    fs.close()


def owner_of_new_file(**options):
    with volgraph.open_sync(SPEC, **options) as vol:
        vol.write_bytes("/f", b"")
        return vol.stat("/f").st_uid, vol.stat("/f").st_gid


# --- identity ---------------------------------------------------------------------------------------------------------


def test_variables_apply_only_without_uids(monkeypatch):
    monkeypatch.setenv("VOLGRAPH_UID", "1234 ")
    monkeypatch.setenv("VOLGRAPH_GID", "2345")

    assert owner_of_new_file() == ((os.geteuid(), os.getegid()) if host.HAS_UIDS else (1234, 2345))


@without_uids
def test_default_is_nobody_and_denial_names_the_option(monkeypatch):
    monkeypatch.setenv("VOLGRAPH_UID", "")
    monkeypatch.delenv("VOLGRAPH_GID", raising=False)

    assert owner_of_new_file() == (65534, 65534)
    with volgraph.open_sync(SPEC) as vol:
        vol.mkdir("/d", 0o555)
        with pytest.raises(PermissionError, match="VOLGRAPH_UID"):
            vol.write_bytes("/d/f", b"")


@without_uids
def test_invalid_variable_is_named(monkeypatch):
    monkeypatch.setenv("VOLGRAPH_GID", "staff")

    with pytest.raises(OSError, match="VOLGRAPH_GID"):
        owner_of_new_file()


@pytest.mark.parametrize("uid", [-1, 2**32 - 1, 2**32, False, 0.0, "root", "", "²"])
def test_invalid_uid_is_refused(uid):
    with pytest.raises(OSError, match="numeric") as raised:
        owner_of_new_file(uid=uid)
    assert raised.value.errno == errno.EINVAL


@pytest.mark.linux
def test_linux_accepts_only_the_ids_of_the_process():
    assert owner_of_new_file(uid=os.geteuid(), gid=os.getegid()) == (os.geteuid(), os.getegid())
    with pytest.raises(OSError) as raised:
        owner_of_new_file(uid=os.geteuid() + 1)
    assert raised.value.errno == errno.EINVAL


@not_on_linux
@pytest.mark.parametrize("reloadable", [False, True])
def test_keywords_override_variables(monkeypatch, reloadable):
    monkeypatch.setenv("VOLGRAPH_UID", "7")

    assert owner_of_new_file(uid=1234, gid=2345, reloadable=reloadable) == (1234, 2345)


@not_on_linux
def test_another_user_gets_neither_the_open_graph_nor_the_root():
    top = Memory("a")
    with volgraph.open_sync(top, uid=1234) as vol:
        vol.mkdir("/d")
        with pytest.raises(OSError) as raised:
            volgraph.connect_sync(top, uid=1235)
    assert raised.value.errno == errno.EBUSY
    with volgraph.open_sync(Memory("a", store=top.store), uid=1235) as vol, pytest.raises(PermissionError):
        vol.rmdir("/d")


@not_on_linux
def test_storage_options_choose_the_user_and_survive_pickling(fs, spec):
    fs.touch("/default")
    other = pickle.loads(pickle.dumps(fsspec.filesystem("volgraph", spec=spec, uid="1234", gid=2345)))
    other.touch("/f")
    info = other.info("/f")
    other.close()

    assert (info["uid"], info["gid"]) == (1234, 2345)


@pytest.mark.skipif(not host.IS_WINDOWS, reason="the process has a umask")
def test_new_files_are_not_writable_by_others(vol):
    vol.write_bytes("/f", b"")

    assert stat.S_IMODE(vol.stat("/f").st_mode) == 0o644


# --- paths and URLs ---------------------------------------------------------------------------------------------------


def test_path_object_is_joined_with_slashes(vol):
    directory = Path("/a") / "b"
    vol.makedirs(directory)
    vol.write_bytes(directory / "f", b"x")
    vol.symlink(Path("b/f"), Path("/a/link"))

    assert list(vol.walk(Path("/a"))) == [("/a", ["b"], ["link"]), ("/a/b", [], ["f"])]
    assert vol.readlink("/a/link") == "b/f"
    vol.rmtree(directory)
    with pytest.raises(FileNotFoundError) as raised:
        vol.stat(directory)
    assert raised.value.filename == "/a/b"


@pytest.mark.parametrize("name", ["a\\b", "C:", "NUL", "dot.", "caf\udce9"])
def test_name_in_a_string_is_literal(fs, name):
    fs.pipe_file(f"/d/{name}/{name}", b"x")

    assert fs.volume.listdir(b"/d") == [name.encode(errors="surrogateescape")]
    assert fs.find("/") == fs.glob("/d/**/*")[1:] == [f"/d/{name}/{name}"]
    fs.volume.rmtree("/d")
    assert fs.ls("/") == []


def test_fsspec_takes_path_objects_and_globs_by_case(fs):
    fs.pipe_file(Path("/a/b"), b"x")
    fs.mv(Path("/a/b"), Path("/a/B1"))
    fs.cp_file(Path("/a/B1"), Path("/a/b2"))

    assert fs.glob("/a/B*") == ["/a/B1"]
    fs.rm(Path("/a/B1"))
    assert fs.find("/") == ["/a/b2"]


def test_url_takes_every_spelling_of_the_spec(fs, spec):
    fs.pipe_file("/d:/f", b"x")
    spellings = [str(spec), spec.as_posix(), "/" + spec.as_posix().lstrip("/")]

    for spelling in spellings:
        with pickle.loads(pickle.dumps(fsspec.open(f"volgraph://{spelling}:/d:/f"))) as file:
            assert file.read() == b"x"
        assert fs.ls(f"volgraph://{spelling}:", detail=False) == ["/d:"]
    assert fs.unstrip_protocol("/f") == f"volgraph://{spec.as_posix()}:/f"


# --- attributes and text ----------------------------------------------------------------------------------------------


def test_stat_has_the_fields_of_linux(vol):
    vol.write_bytes("/f", b"x")
    vol.utime("/f", (1.5, 2.5))
    st = pickle.loads(pickle.dumps(vol.stat("/f")))

    assert (st.st_size, st.st_blocks, st.st_rdev, st.st_blksize) == (1, 8, 0, 128 << 10)
    assert (st[stat.ST_MTIME], st.st_mtime, st.st_mtime_ns, st.st_atime) == (2, 2.5, 2_500_000_000, 1.5)


def test_time_before_1970(fs):
    then = datetime(1960, 1, 2, tzinfo=UTC)
    fs.touch("/f")
    fs.volume.utime("/f", (0, then.timestamp()))

    assert fs.modified("/f") == then


@pytest.mark.parametrize(("newline", "stored"), [(None, "é\n"), ("\r\n", "é\r\n")])
def test_text_is_utf8_with_line_feeds_by_default(fs, newline, stored):
    vol = fs.volume
    vol.write_text("/1", "é\n", newline=newline)
    fs.write_text("/2", "é\n", newline=newline)
    for name, opener, mode in [("/3", vol.open, "wt"), ("/4", vol.open, "a+t"), ("/5", fs.open, "w")]:
        with opener(name, mode, newline=newline) as file:
            file.write("é\n")

    assert list(fs.cat("/*").values()) == [stored.encode()] * 5
    with vol.open("/1", "rt") as file:
        assert file.read() == vol.read_text("/1") == fs.read_text("/1") == "é\n"


def test_upath_keeps_the_spec_and_the_text_defaults(fs, spec):
    path = pytest.importorskip("upath").UPath(f"volgraph://{spec}:/") / "f"
    pickle.loads(pickle.dumps(path)).write_text("é\n")

    assert fs.cat_file(str(path)) == "é\n".encode()
    assert path.read_text() == "é\n"
