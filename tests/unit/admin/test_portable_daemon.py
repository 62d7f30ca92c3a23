"""What a keeper or server uses where it has no abstract sockets, and cannot poll its stderr."""

import errno
import io
import logging
import threading
from contextlib import closing

import pytest

from volgraph.daemon import events, loopback


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def served(tmp_path, monkeypatch):
    for name in ("runtime_dir", "runtime_path"):
        monkeypatch.setattr(loopback, name, lambda: str(tmp_path))
    return []


async def listen(served):
    async def serve(reader, writer):
        served.append(writer)
        writer.write(b"hello")

    return await loopback.listen("name-7", serve)


@pytest.mark.anyio
async def test_listener_is_found_until_it_closes(served, tmp_path):
    with await listen(served):
        ((name, address),) = loopback.listeners(r"name-(\d)")
        reader, writer = await loopback.connect(address, 100)
        with closing(writer):
            assert (name[1], await reader.readexactly(5)) == ("7", b"hello")

    assert list(tmp_path.iterdir()) == []


@pytest.mark.anyio
@pytest.mark.parametrize("wrong", ["client", "listener"])
async def test_each_side_rejects_a_wrong_secret(served, wrong):
    with await listen(served):
        ((_, address),) = loopback.listeners(".*")
        secret = address.split()[1 if wrong == "client" else 2]
        with pytest.raises(OSError) as raised:
            await loopback.connect(address.replace(secret, b"0" * len(secret)), 100)

    assert raised.value.errno == errno.EPROTO
    assert bool(served) == (wrong == "listener")


def test_blocked_log_drops_lines_and_counts_them(monkeypatch):
    class Blocked(io.StringIO):
        def write(self, text):
            resumed.wait()
            return super().write(text)

    resumed, stream = threading.Event(), Blocked()
    monkeypatch.setattr(events, "STALL_SECONDS", 0)
    monkeypatch.setattr("sys.stderr", stream)
    handler = events._ThreadedDroppingHandler()

    for batch in (["first", "lost", "lost"], ["last"]):
        for text in batch:
            handler.emit(logging.makeLogRecord({"msg": text}))
        resumed.set()
        handler._writer.join()

    assert [line.split()[-1] for line in stream.getvalue().splitlines()] == ["first", "2", "last"]
