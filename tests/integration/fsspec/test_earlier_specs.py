"""After an edit of the spec, the earlier volume is closed when its last use ends, without a further call."""

import asyncio
import errno
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import fsspec
import pytest

import volgraph
from tests.support.commands import command
from tests.support.mirror_kinds import RECOMMENDED
from tests.support.scenarios.serving import ServerProcess, client, served_mirror
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.fsspec.volumes import SharedVolume
from volgraph.translators import Afr

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")


@pytest.fixture
def spec(tmp_path):
    RECOMMENDED.make_directories(tmp_path)
    (tmp_path / "m.vol").write_text(RECOMMENDED.disk_volfile())
    return tmp_path / "m.vol"


@pytest.fixture
def fs(spec):
    with closing(fsspec.filesystem("volgraph", spec=spec)) as fs:
        yield fs


def switch_to_memory(fs, spec):
    spec.write_text(RECOMMENDED.memory_volfile())
    assert fs.ls("/") == []


def wait_for_release(loop):
    wait_until(loop.is_closed, "the earlier volume to close")


@contextmanager
def held_fop(volume, name):
    """Hold each call of a fop until the block ends. Yield an event that is set when one has arrived."""
    arrived, resume, fop = threading.Event(), asyncio.Event(), getattr(volume.graph.top, name)

    async def held(*args):
        arrived.set()
        await resume.wait()
        return await fop(*args)

    setattr(volume.graph.top, name, held)
    try:
        yield arrived
    finally:
        volume._portal.call(resume.set)


# --- uses, each of which writes "data" to /f --------------------------------------------------------------------------


@contextmanager
def blocking_file(fs):
    with fs.open("/f", "wb") as file:
        yield
        file.write(b"data")


@contextmanager
def dropped_file(fs):
    file = fs.open("/f", "w")
    yield
    file.write("data")


@contextmanager
def async_file(fs):
    file = asyncio.run(fs.open_async("/f", "wb"))
    yield
    asyncio.run(file.write(b"data"))
    asyncio.run(file.close())


@contextmanager
def uncommitted_file(fs):
    with fs.open("/f", "xb", autocommit=False) as file:
        file.write(b"data")
    yield
    file.commit()


@contextmanager
def in_progress(fs, fop, call):
    with ThreadPoolExecutor(1) as threads:
        with held_fop(fs.volume, fop) as arrived:
            done = threads.submit(call)
            assert arrived.wait(HANG_SECONDS)
            yield
        done.result(HANG_SECONDS)


def closing_file(fs):
    file = fs.open("/f", "wb")
    file.write(b"data")
    return in_progress(fs, "flush", file.close)


def closing_async_file(fs):
    file = asyncio.run(fs.open_async("/f", "wb"))
    asyncio.run(file.write(b"data"))
    return in_progress(fs, "flush", lambda: asyncio.run(file.close()))


def blocking_call(fs):
    fs.pipe("/old", b"data")
    return in_progress(fs, "rename", lambda: fs.mv("/old", "/f"))


def async_call(fs):
    fs.pipe("/old", b"data")
    return in_progress(fs, "rename", lambda: asyncio.run(fs._mv("/old", "/f")))


FILES = [blocking_file, async_file, dropped_file, uncommitted_file]
CALLS = [closing_file, closing_async_file, blocking_call, async_call]


@pytest.mark.parametrize("use", FILES + CALLS)
def test_earlier_volume_is_closed_when_its_last_use_ends(fs, spec, tmp_path, use):
    earlier, loop = fs.volume, fs.loop
    with use(fs):
        switch_to_memory(fs, spec)
        assert not earlier.closed
    wait_for_release(loop)
    assert (tmp_path / "a/f").read_bytes() == b"data"


def test_earlier_volume_stays_open_for_its_other_files(fs, spec, tmp_path):
    loop = fs.loop
    with blocking_file(fs):
        with fs.open("/other", "wb"):
            switch_to_memory(fs, spec)
        assert not [each for each in threading.enumerate() if each.name == "volgraph-release"]
    wait_for_release(loop)
    assert (tmp_path / "a/f").read_bytes() == b"data"


@pytest.mark.parametrize("call", [lambda fs: fs.open("/f", "wb").close(), lambda fs: fs.pipe("/f", b"")])
def test_call_moves_on_if_its_volume_is_closed_before_it_begins(fs, spec, monkeypatch, call):
    ready = SharedVolume.ready

    def overtaken(self):
        monkeypatch.undo()
        opened = ready(self)
        switch_to_memory(fs, spec)
        return opened

    fs.ls("/")
    monkeypatch.setattr(SharedVolume, "ready", overtaken)
    call(fs)
    assert fs.find("/") == ["/f"]


def test_waiting_watch_does_not_keep_the_earlier_volume(fs, spec):
    with ThreadPoolExecutor(1) as threads, fs.volume.watch("/") as changes:
        loop, waiting = fs.loop, threads.submit(lambda: [*changes])
        with fs.open("/f", "wb"):
            switch_to_memory(fs, spec)
        wait_for_release(loop)
        assert waiting.exception(HANG_SECONDS).errno == errno.ENOTCONN


@contextmanager
def refused_edit(fs, spec):
    """Keep a file open on bricks that the edited spec needs."""
    with blocking_file(fs):
        spec.write_text(spec.read_text().replace("type cluster/afr", "type cluster/afr\n option read-subvolume b"))
        with pytest.raises(OSError, match="still uses for /f"):
            fs.ls("/")
        yield


def test_bricks_that_the_new_spec_needs_are_released_with_the_last_file(fs, spec):
    loop = fs.loop
    with refused_edit(fs, spec):
        pass
    wait_for_release(loop)
    with volgraph.open_sync(spec) as vol:
        assert vol.read_bytes("/f") == b"data"


def test_volume_stays_open_if_the_edit_is_undone(fs, spec):
    volume, text = fs.volume, spec.read_text()
    with refused_edit(fs, spec):
        spec.write_text(text)
        assert fs.volume is volume
    assert (fs.cat("/f"), fs.volume) == (b"data", volume)


@pytest.mark.parametrize("use", [blocking_file, async_file])
def test_accept_succeeds_once_the_last_file_of_the_earlier_spec_is_closed(tmp_path, use):
    spec = tmp_path / "data.vol"
    (tmp_path / "d").mkdir()
    with (
        served_mirror(tmp_path) as servers,
        ServerProcess.brick(tmp_path / "d") as added,
        closing(fsspec.filesystem("volgraph", spec=spec)) as fs,
    ):
        loop = fs.loop
        with use(fs):
            grown = Afr.recommended("mirror", [client(each.name, each) for each in [*servers, added]])
            volgraph.to_spec(grown).save(tmp_path / "grown.vol")
            (tmp_path / "grown.vol").replace(spec)
            assert fs.exists("/f")
            assert "may not know replica d" in command("accept", str(spec), "d").stderr
        wait_for_release(loop)
        accepted = command("accept", str(spec), "d")
        assert accepted.returncode == 0, accepted.stderr
    assert (tmp_path / "d/f").read_bytes() == b"data"
