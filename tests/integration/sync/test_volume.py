"""VolumeSync has the methods of Volume, with the same results and errors."""

import errno
import inspect
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

import volgraph
from volgraph.sync.volume import FileSync, VolumeSync
from volgraph.translators import Memory
from volgraph.vfs.file import File

INNER = {"aclose", "drop", "pread_buffer", "set_attributes", "set_xattrs", "xattrs"}
"""Methods of File that only volgraph itself uses."""


def test_scandir_works_as_context_manager() -> None:
    with volgraph.open_sync(Memory("m")) as vol:
        vol.makedirs("/d/e")
        with vol.scandir("/") as entries:
            assert [entry.name for entry in entries] == ["d"]
        with vol.scandir("/") as entries:
            assert next(entries).name == "d"
        assert list(entries) == []


def test_volume_repr_shows_spec_path_or_top_name(tmp_path: Path) -> None:
    """A notebook prints what the last line of a cell returns."""
    spec = "volume brick\n type storage/memory\nend-volume\n"
    (tmp_path / "m.vol").write_text(spec)
    with volgraph.open_sync(tmp_path / "m.vol") as vol:
        assert repr(vol) == f"<open VolumeSync '{tmp_path}/m.vol'>"
        assert repr(vol._wrapped) == f"<Volume '{tmp_path}/m.vol'>"
    with volgraph.open_sync(spec) as vol:
        pass
    assert repr(vol) == "<closed VolumeSync 'brick'>"


def test_every_async_method_has_blocking_counterpart() -> None:
    async_only = {"admin", "close", "aclose"}
    for async_class, sync_class, inner in ((volgraph.Volume, VolumeSync, async_only), (File, FileSync, INNER)):
        public = {name for name, _ in inspect.getmembers(async_class) if not name.startswith("_")} - inner

        assert public - set(dir(sync_class)) - {"closed", "name"} == set()


def test_walk_onerror_can_use_volume_or_abort_walk() -> None:
    with volgraph.open_sync(Memory("m")) as vol:
        vol.mkdir("/gone")
        seen = []
        quiet, reporting = vol.walk("/"), vol.walk("/", True, lambda error: seen.append(vol.exists(error.filename)))
        assert next(quiet) == next(reporting) == ("/", ["gone"], [])
        vol.rmdir("/gone")

        assert (list(quiet), list(reporting), seen) == ([], [], [False])
        with pytest.raises(FileNotFoundError):
            next(vol.walk("/gone"))
        with pytest.raises(SystemExit):
            next(vol.walk("/gone", onerror=sys.exit))
        assert vol.listdir("/") == []


def test_basic_file_operations_need_no_event_loop() -> None:
    with volgraph.open_sync(Memory("m")) as vol:
        vol.makedirs("/a/b")
        assert vol.write_bytes("/a/f", b"text") == 4
        assert vol.read_bytes("/a/f") == b"text"
        assert sorted(entry.name for entry in vol.scandir("/a")) == ["b", "f"]
        assert [above for above, _, _ in vol.walk("/")] == ["/", "/a", "/a/b"]
        assert vol.stat("/a/f").st_size == 4
        assert vol.status().state == "up"
        with vol.open("/a/f", "r+b") as file:
            file.seek(2)
            with file.lock(0, 1):
                file.write(b"!")
            assert file.read() == b"t"
            assert not file.closed
        assert file.closed
        assert vol.heal().clean
        assert vol.pending().clean


def test_read_text_and_write_text_handle_encodings_and_newlines() -> None:
    with volgraph.open_sync(Memory("m")) as vol:
        assert vol.write_text("/f", "ä\nb\r\n") == 5
        assert vol.read_bytes("/f") == "ä\nb\r\n".encode()
        assert (vol.read_text("/f"), vol.read_text("/f", newline="")) == ("ä\nb\n", "ä\nb\r\n")
        vol.write_text("/f", "ä", encoding="latin-1")
        assert vol.read_text("/f", "latin-1") == "ä"
        for wrong in (lambda: vol.write_text("/f", b"bytes"), lambda: vol.write_text("/f", "ü€", "latin-1")):
            with pytest.raises((TypeError, UnicodeEncodeError)):
                wrong()
        assert vol.read_bytes("/f") == b"\xe4"


def test_blocking_calls_raise_oserror_with_errno_and_filename() -> None:
    with volgraph.open_sync(Memory("m")) as vol:
        with pytest.raises(FileNotFoundError) as caught:
            vol.read_bytes("/missing")
        with pytest.raises(NotADirectoryError):
            vol.write_bytes("/f", b"")
            vol.listdir("/f")

    assert (caught.value.errno, caught.value.filename) == (errno.ENOENT, "/missing")


def test_failed_open_leaks_no_thread() -> None:
    before = threading.active_count()
    with pytest.raises(FileNotFoundError), volgraph.open_sync("/no/such.vol"):
        pass

    assert threading.active_count() == before


def test_closing_volume_closes_open_files() -> None:
    with volgraph.open_sync(Memory("m")) as vol:
        file = vol.open("/f", "wb")
        file.write(b"x")

    assert file.closed


def test_closing_volume_closes_locked_files() -> None:
    with volgraph.open_sync(Memory("m")) as vol:
        file = vol.open("/f", "wb")
        file.lock(0, 1).__enter__()

    assert file.closed


def test_interrupt_cancels_waiting_lock_request() -> None:
    class Interrupts(volgraph.Translator):
        is_armed = False

        async def lk(self, *args: Any, **kwargs: Any) -> Any:
            if self.is_armed:
                self.is_armed = False
                os.kill(os.getpid(), signal.SIGINT)
            return await self.child.lk(*args, **kwargs)

    top = Interrupts("top", [Memory("m")])
    with volgraph.open_sync(top) as vol:
        holder, waiter = vol.open("/f", "wb"), vol.open("/f", "wb")
        with holder.lock():
            top.is_armed = True
            with pytest.raises(KeyboardInterrupt), waiter.lock():
                pass
        with waiter.lock(wait=False):
            pass


def test_closed_volume_raises_enotconn() -> None:
    with volgraph.open_sync(Memory("m")) as vol:
        file = vol.open("/f", "wb")
    for use in (lambda: vol.read_bytes("/f"), vol.status):
        with pytest.raises(OSError, match="the volume is closed") as caught:
            use()
        assert caught.value.errno == errno.ENOTCONN
    file.close()


def test_volume_refuses_use_in_forked_process() -> None:
    code = """
import os, sys, volgraph
from volgraph.translators import Memory
with volgraph.open_sync(Memory("m")) as vol:
    pid = os.fork()
    if not pid:
        try:
            vol.listdir("/")
        except OSError as error:
            print(error, flush=True)
        os._exit(0)
    os.waitpid(pid, 0)
"""
    done = subprocess.run([sys.executable, "-W", "ignore", "-c", code], capture_output=True, text=True, timeout=60)

    assert "cannot be used in a forked process" in done.stdout
