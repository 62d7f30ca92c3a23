"""`open("wb")` of an existing file replaces it on `close`, and keeps the old version if the writer fails."""

import asyncio
import errno
import gzip
import json
import subprocess
import sys
import warnings
from contextlib import closing, suppress

import attrs
import fsspec
import pandas
import pytest

import volgraph
from tests.support.listings import raw_listdir_sync
from tests.support.mirrors import recommended_disk_mirror, recommended_memory_mirror
from volgraph.translators import Memory, Trace


def file_system(top, directory):
    volgraph.to_spec(top).save(spec := directory / "data.vol")
    fs = fsspec.filesystem("volgraph", spec=str(spec))
    fs.volume.put("/f", b"old")
    return closing(fs)


@pytest.fixture
def fs(tmp_path):
    with file_system(recommended_memory_mirror(), tmp_path) as fs:
        yield fs


@pytest.fixture
def on_disks(tmp_path):
    disks = [tmp_path / name for name in "abc"]
    for disk in disks:
        disk.mkdir()
    with file_system(recommended_disk_mirror(*disks), tmp_path) as fs:
        yield fs


def state(fs):
    return fs.cat("/f"), raw_listdir_sync(fs.volume)


OPENERS = {
    "binary": lambda fs: fs.open("/f", "wb"),
    "unbuffered": lambda fs: fs.open("/f", "wb", block_size=0),
    "update": lambda fs: fs.open("/f", "w+b"),
    "text": lambda fs: fs.open("/f", "w"),
    "gzip": lambda fs: fs.open("/f", "wb", compression="gzip"),
    "url": lambda fs: fsspec.open(fs.unstrip_protocol("/f"), "wb"),
    "url-text": lambda fs: fsspec.open(fs.unstrip_protocol("/f"), "wt"),
}


def write(file, opener):
    file.write("new" if "text" in opener else b"new")
    file.flush()


@pytest.mark.parametrize("opener", OPENERS)
def test_new_contents_appear_on_close_with_the_old_attributes(fs, opener):
    fs.chmod("/f", 0o640)
    fs.volume.setxattr("/f", "user.origin", b"camera")
    with OPENERS[opener](fs) as file:
        write(file, opener)
        assert (fs.cat("/f"), fs.ls("/", detail=False)) == (b"old", ["/f"])
    data, names = state(fs)
    assert (gzip.decompress(data) if opener == "gzip" else data, names) == (b"new", ["f"])
    assert (fs.info("/f")["mode"] & 0o777, fs.volume.getxattr("/f", "user.origin")) == (0o640, b"camera")


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
@pytest.mark.parametrize("opener", OPENERS)
def test_exception_in_the_block_keeps_the_old_version(fs, opener, error):
    with pytest.raises(error, match="failed"), OPENERS[opener](fs) as file:
        write(file, opener)
        raise error("failed")
    assert state(fs) == (b"old", ["f"])


def test_zip_file_is_stored_by_its_close_unless_its_block_fails(fs):
    with pytest.raises(ValueError, match="failed"), fs.open("/f", "wb", compression="zip") as file:
        file.write(b"half")
        raise ValueError("failed")
    assert state(fs) == (b"old", ["f"])
    with fs.open("/f", "wb", compression="zip") as file:
        file.write(b"new")
    with fs.open("/f", compression="zip") as stored:
        assert stored.read() == b"new"


def test_failed_to_csv_keeps_the_old_table(fs):
    with pytest.raises(UnicodeEncodeError):
        pandas.DataFrame({"a": ["x", "ä"]}).to_csv(fs.unstrip_protocol("/f"), encoding="ascii")
    assert state(fs) == (b"old", ["f"])


def test_file_that_is_opened_in_an_exception_handler_is_stored(fs):
    try:
        raise ValueError
    except ValueError:
        with fs.open("/f", "wb") as file:
            file.write(b"new")
    assert state(fs) == (b"new", ["f"])


def test_close_in_an_exception_handler_does_not_pass_for_a_success(fs):
    file = fs.open("/f", "wb")
    with pytest.raises(StopIteration, match="keeps its old contents"):
        try:
            next(iter(()))
        except StopIteration:
            file.close()
    assert state(fs) == (b"old", ["f"])


@pytest.mark.parametrize("is_caught", [False, True], ids=["raised", "caught"])
def test_full_volume_keeps_the_old_version(tmp_path, is_caught):
    with file_system(Memory("m", size_limit=1 << 20), tmp_path) as fs:
        with pytest.raises(OSError) as caught, fs.open("/f", "wb") as file:
            try:
                file.write(bytes(2 << 20))
            except OSError:
                if not is_caught:
                    raise
        assert (caught.value.errno, state(fs)) == (errno.ENOSPC, (b"old", ["f"]))


@pytest.mark.parametrize("opener", ["binary", "unbuffered", "text"])
def test_dropped_file_is_stored(fs, opener):
    with pytest.warns(ResourceWarning):
        OPENERS[opener](fs).write("new" if opener == "text" else b"new")
    assert state(fs) == (b"new", ["f"])


def drop_after_a_failure(url):
    with warnings.catch_warnings(action="ignore", category=ResourceWarning), suppress(TypeError):
        json.dump([1, object()], fsspec.url_to_fs(url)[0].open(url, "w"))


def fail_through_a_cache(url):
    with suppress(KeyError), fsspec.open(f"simplecache::{url}", "wb") as file:
        file.write(b"half")
        raise KeyError


@pytest.mark.parametrize(("writer", "left"), [(drop_after_a_failure, b"[1, "), (fail_through_a_cache, b"half")])
def test_failure_that_does_not_reach_the_file_leaves_what_it_would_locally(fs, tmp_path, writer, left):
    (local := tmp_path / "local").write_bytes(b"old")
    writer(local.as_uri())
    writer(fs.unstrip_protocol("/f"))
    assert fs.cat("/f") == local.read_bytes() == left


def test_file_that_is_open_when_its_volume_closes_is_stored(on_disks):
    file = on_disks.open("/f", "wb")
    file.write(b"new")
    on_disks.close()
    assert (file.closed, state(on_disks)) == (True, (b"new", ["f"]))


@pytest.mark.parametrize("ending", ["os.kill(os.getpid(), 9)", "raise ValueError"], ids=["killed", "uncaught"])
def test_process_that_fails_with_the_file_open_keeps_the_old_version(on_disks, ending):
    on_disks.close()
    job = f"import fsspec, os, sys\nf = fsspec.open(sys.argv[1], 'wb').open()\nf.write(bytes(1 << 20))\n{ending}"
    command = [sys.executable, "-c", job, on_disks.unstrip_protocol("/f")]
    assert subprocess.run(command, capture_output=True, timeout=60).returncode == (1 if "raise" in ending else -9)
    assert (on_disks.cat("/f"), on_disks.ls("/", detail=False)) == (b"old", ["/f"])


def test_reader_keeps_its_version_while_the_file_is_rewritten_from_it(fs):
    with fs.open("/f") as source, fs.open("/f", "wb") as target:
        target.write(source.read().upper())
    assert state(fs) == (b"OLD", ["f"])


@pytest.mark.parametrize("when", ["before", "meanwhile"])
def test_file_with_another_hard_link_is_written_in_place(fs, when):
    if when == "before":
        fs.link("/f", "/g")
    with fs.open("/f", "wb") as file:
        file.write(b"new")
        if when == "meanwhile":
            fs.link("/f", "/g")
    assert (fs.cat("/g"), state(fs)) == (b"new", (b"new", ["f", "g"]))


def test_write_in_place_follows_a_directory_that_has_moved(fs):
    fs.pipe("/d/f", b"old")
    with fs.open("/d/f", "wb") as file:
        file.write(b"new")
        fs.link("/d/f", "/g")
        fs.mv("/d", "/e")
        fs.pipe("/d/f", b"unrelated")
    assert fs.cat(["/d/f", "/e/f", "/g"]) == {"/d/f": b"unrelated", "/e/f": b"new", "/g": b"new"}


def test_close_stores_under_the_opened_name_after_the_old_file_has_moved(fs):
    with fs.open("/f", "wb") as file:
        file.write(b"new")
        fs.mv("/f", "/g")
    assert fs.cat(["/f", "/g"]) == {"/f": b"new", "/g": b"old"}


def test_file_that_is_made_read_only_while_open_is_stored(fs):
    fs.chmod("/", 0o777)
    caller = fs.volume._wrapped._caller
    caller.call = attrs.evolve(caller.call, uid=1000, gid=1000)
    fs.pipe("/mine", b"old")
    with fs.open("/mine", "wb") as file:
        fs.chmod("/mine", 0o444)
        file.write(b"new")
    assert (fs.cat("/mine"), fs.info("/mine")["mode"] & 0o777) == (b"new", 0o444)
    with pytest.raises(PermissionError):
        fs.open("/mine", "wb")


def test_stack_that_refuses_the_rename_gets_the_data_in_place(tmp_path, monkeypatch):
    async def rename(self, call, old, new):
        if refusals:
            raise volgraph.fail(errno.EPERM)
        return await self.child.rename(call, old, new)

    refusals = []
    monkeypatch.setattr(Trace, "rename", rename)
    with file_system(Trace("plugin", [Memory("m")]), tmp_path) as fs:
        refusals.append(True)
        with fs.open("/f", "wb") as file:
            file.write(b"new")
        assert state(fs) == (b"new", ["f"])


def lose_power(fs):
    async def crash():
        (disk,) = [node for node in fs.volume.graph.nodes if isinstance(node, Memory)]
        disk.crash("synced")
        disk.restart()

    fs.volume._wait(crash)


def test_synced_file_survives_a_power_loss_after_its_close(tmp_path):
    with file_system(Memory("m"), tmp_path) as fs:
        with fs.open("/f", "wb") as file:
            write(file, "binary")
            file.raw.fsync()
        lose_power(fs)
        assert fs.cat("/f") == b"new"


@pytest.mark.parametrize(("path", "size"), [("/f", 3), ("/new", 1 << 20)], ids=["existing", "large"])
def test_whole_value_survives_a_power_loss(tmp_path, path, size):
    with file_system(Memory("m"), tmp_path) as fs:
        fs.pipe(path, bytes(size))
        lose_power(fs)
        assert fs.cat(path) == bytes(size)


def test_small_new_value_is_whole_once_its_name_is_durable(tmp_path):
    with file_system(Memory("m"), tmp_path) as fs:
        fs.pipe("/new", b"contents")
        fs.volume.fsync("/")
        lose_power(fs)
        assert fs.cat("/new") == b"contents"


def test_async_file_is_stored_unless_its_block_fails(fs):
    async def rewrite(data):
        async with await fs.open_async("/f", "wb") as file:
            await file.write(data)
            assert data == b"new"

    with pytest.raises(AssertionError):
        asyncio.run(rewrite(b"half"))
    assert state(fs) == (b"old", ["f"])
    asyncio.run(rewrite(b"new"))
    assert state(fs) == (b"new", ["f"])


def test_deferred_write_is_hidden_and_removed_entry_is_not(fs):
    with fs.transaction:
        fs.pipe("/new", b"new")
        fs.rm("/f")
        (removed,) = fs.volume.listdir("/")
        assert (removed.endswith(".removed"), len(raw_listdir_sync(fs.volume))) == (True, 2)
        assert fs.ls("/") == []
