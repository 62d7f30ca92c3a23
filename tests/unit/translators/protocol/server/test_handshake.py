"""Which clients may attach to a served volume, and which calls work before that. In virtual time."""

import errno
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import anyio
import pytest

from tests.support.encodings import SAVED
from tests.support.protocol.simulated import (
    CALL,
    PORT,
    RawPeer,
    ServedBrick,
    both_backends,
    client_of,
    fails,
    run_with_server,
)
from volgraph.graph import (
    ROOT_LOC,
    Graph,
)
from volgraph.testing.runtime.network import simulated
from volgraph.translators import Memory, Server
from volgraph.translators.protocol.client.handshake import fetch_spec
from volgraph.translators.protocol.server import server as server_module
from volgraph.translators.protocol.server.session import ANONYMOUS_BYTES_MAX, HANDSHAKE_SECONDS, RECORD_SECONDS
from volgraph.translators.protocol.wire import codecs, handshake, rpc
from volgraph.translators.protocol.wire.procedures import BY_FOP
from volgraph.translators.protocol.wire.rpc import Accept
from volgraph.translators.protocol.wire.xdr import mark
from volgraph.volspec import SpecError

pytestmark = both_backends


# --- attaching -------------------------------------------------------------------------------------------------------


def test_volume_without_rules_admits_no_client(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        peer = await RawPeer(world.network).connect()
        op_ret, op_errno, options = await peer.attach()
        assert (op_ret, op_errno) == (-1, errno.EACCES)
        assert "auth.addr.brick.allow" in (codecs.old_text(options, "ERROR") or "")

    run_with_server(test, backend, auth={})


def test_invalid_attach_fails_with_specific_errno(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        peer = await RawPeer(world.network).connect()
        assert (await peer.attach(volume=""))[:2] == (-1, errno.EINVAL)
        assert (await peer.attach(volume="none"))[:2] == (-1, errno.ENOENT)
        assert (await peer.attach(volume="served"))[:2] == (-1, errno.ENOENT)  # the server itself is no volume
        assert (await peer.attach(process_uuid=""))[:2] == (-1, errno.EINVAL)
        assert (await peer.attach(fops_version="400"))[:2] == (-1, errno.EINVAL)
        op_ret, _, options = await peer.attach()
        assert op_ret == 0
        assert {key: codecs.old_text(options, key) for key in ("ERROR", "child_up")} == {
            "ERROR": "Success",
            "child_up": "1",
        }
        assert (await peer.attach())[:2] == (-1, errno.EBUSY)

    run_with_server(test, backend)


def test_login_admits_client_whose_address_is_not_listed(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        peer = await RawPeer(world.network).connect()
        assert (await peer.attach())[1] == errno.EACCES
        assert (await peer.attach(username="u", password="wrong"))[1] == errno.EACCES
        assert (await peer.attach(username="other", password="secret"))[1] == errno.EACCES
        assert (await peer.attach(username="u", password="secret"))[0] == 0

    run_with_server(test, backend, auth={}, auth_login={"brick": "u,v"}, auth_password={"u": "secret"})


def test_only_handshake_calls_are_served_before_attach(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        peer = await RawPeer(world.network).connect()
        body = BY_FOP["stat"].encode_request([ROOT_LOC], lambda fd: -2, None)
        assert await peer.call(rpc.FOPS_PROGRAM, 400, 1, body) == (Accept.GARBAGE_ARGUMENTS, b"")
        assert await peer.call(rpc.DUMP_PROGRAM, 1, handshake.PING, b"") == (Accept.SUCCESS, handshake.PONG)
        assert await peer.call(4711, 1, 1, b"") == (Accept.PROGRAM_UNKNOWN, b"")
        assert (await peer.call(rpc.FOPS_PROGRAM, 330, 1, body))[0] == Accept.VERSION_UNKNOWN
        assert await peer.call(rpc.HANDSHAKE_PROGRAM, 2, 77, b"") == (Accept.PROCEDURE_UNKNOWN, b"")
        assert await peer.call(rpc.HANDSHAKE_PROGRAM, 2, 1, b"\0\0\0\7") == (Accept.GARBAGE_ARGUMENTS, b"")
        peer.send(mark(1 << 20).to_bytes(4, "big"))  # longer than any handshake
        await peer.wait_closed()

    run_with_server(test, backend)


def test_client_that_does_not_attach_is_dropped(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        peer = await RawPeer(world.network).connect()
        await peer.wait_closed()

    assert HANDSHAKE_SECONDS <= run_with_server(test, backend) < HANDSHAKE_SECONDS + 6


def test_client_that_does_not_finish_record_is_dropped(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        peer = await RawPeer(world.network).connect()
        await peer.attach()
        peer.send(b"\x80\0\0\x64abc")
        await peer.wait_closed()

    assert RECORD_SECONDS <= run_with_server(test, backend) < RECORD_SECONDS + 6


def test_clients_beyond_limit_are_refused(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "CLIENTS_MAX", 2)
    monkeypatch.setattr(server_module, "CONNECTIONS_MAX", 3)

    async def test(world: ServedBrick) -> None:
        peers = [await RawPeer(world.network, f"host{number}").connect() for number in range(3)]
        assert (await peers[0].attach())[0] == (await peers[1].attach())[0] == 0
        op_ret, op_errno, options = await peers[2].attach()
        assert (op_ret, op_errno) == (-1, errno.EUSERS)
        assert "limit of 2 clients" in (codecs.old_text(options, "ERROR") or "")
        peers[1].close()
        await anyio.sleep(1)
        assert (await peers[2].attach())[0] == 0

    run_with_server(test, backend)


# --- connections without a login -------------------------------------------------------------------------------------


def test_oldest_unattached_connection_gives_way(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "CONNECTIONS_MAX", 4)

    async def test(world: ServedBrick) -> None:
        peers = [await RawPeer(world.network).connect() for _ in range(4)]
        await peers[0].attach()
        await anyio.sleep(server_module.GRACE_SECONDS + 1)
        assert (await (await RawPeer(world.network).connect()).attach())[0] == 0
        await anyio.sleep(1)
        assert [peer.closed for peer in peers] == [False, True, False, False]

    run_with_server(test, backend)


def test_idle_connection_gives_way_at_the_limit_on_open_files(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "soft_limit", lambda: 64)

    async def test(world: ServedBrick) -> None:
        monkeypatch.setattr(server_module, "is_available", lambda use: len(world.server._sessions) <= 2)
        idle = [await RawPeer(world.network).connect() for _ in range(2)]
        await anyio.sleep(server_module.GRACE_SECONDS + 1)
        async with world.connected():
            assert [peer.closed for peer in idle] == [True, False]

    run_with_server(test, backend)


async def flood(world: ServedBrick, greeting: bytes) -> None:
    while True:
        (await RawPeer(world.network).connect()).send(greeting)
        await anyio.sleep(0.05)


@pytest.mark.slow
@pytest.mark.parametrize("greeting", [b"", b"\x80"])
def test_flood_does_not_keep_out_a_client(backend: str, monkeypatch: pytest.MonkeyPatch, greeting: bytes) -> None:
    monkeypatch.setattr(server_module, "CONNECTIONS_MAX", 16)

    async def test(world: ServedBrick) -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(flood, world, greeting)
            for _ in range(5):
                await anyio.sleep(1.5)
                assert (await (await RawPeer(world.network).connect()).attach())[0] == 0
            tasks.cancel_scope.cancel()

    run_with_server(test, backend)


def test_slow_clients_of_a_burst_do_not_evict_each_other(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each retries long before another could attach."""
    monkeypatch.setattr(server_module, "CONNECTIONS_MAX", 4)

    async def attach_and_leave(world: ServedBrick) -> None:
        while True:
            peer = await RawPeer(world.network).connect()
            with anyio.move_on_after(1):
                await peer.wait_closed()
            with suppress(EOFError):
                assert (await peer.attach())[0] == 0
                return peer.close()
            await anyio.sleep(0.2)

    async def test(world: ServedBrick) -> None:
        with anyio.fail_after(15):
            async with anyio.create_task_group() as tasks:
                for _ in range(12):
                    tasks.start_soon(attach_and_leave, world)

    run_with_server(test, backend)


def test_input_is_limited_only_until_the_client_attaches(backend: str) -> None:
    ping = rpc.plain_call(1, rpc.DUMP_PROGRAM, rpc.DUMP_VERSION, handshake.PING, b"")

    async def test(world: ServedBrick) -> None:
        anonymous, attached = [await RawPeer(world.network).connect() for _ in range(2)]
        await attached.attach()
        for peer in (anonymous, attached):
            peer.send(ping * (ANONYMOUS_BYTES_MAX // len(ping) + 1))
        await anyio.sleep(1)
        assert (anonymous.closed, attached.closed) == (True, False)

    run_with_server(test, backend)


def test_peer_that_does_not_read_gets_no_pile_of_specs(backend: str, tmp_path: Path) -> None:
    (tmp_path / "large.vol").write_text(named_spec("large").ljust(100_000, "#"))
    body = handshake.getspec_request("any")

    async def test(world: ServedBrick) -> None:
        assert len((await fetch_spec(world.network.at("client"), "server", "any", PORT)).text) == 100_000
        peer = await RawPeer(world.network).connect()
        peer.stop_reading()
        peer.send(rpc.plain_call(1, rpc.HANDSHAKE_PROGRAM, rpc.HANDSHAKE_VERSION, handshake.GETSPEC, body) * 50)
        await anyio.sleep(1)
        assert not world.server._sessions

    run_with_server(test, backend, volume_filename=str(tmp_path / "large.vol"))


# --- the spec --------------------------------------------------------------------------------------------------------


def named_spec(name: str) -> str:
    return f"volume {name}\n type storage/memory\nend-volume\n"


def test_getspec_returns_spec_for_key_or_default(backend: str, tmp_path: Path) -> None:
    common, special = tmp_path / "common.vol", tmp_path / "special.vol"
    common.write_text(named_spec("common"))
    special.write_text(named_spec("special"))

    async def test(world: ServedBrick) -> None:
        network = world.network.at("client")
        assert (await fetch_spec(network, "server", "anything", PORT)).text == named_spec("common")
        assert (await fetch_spec(network, "server", "special", PORT)).text == named_spec("special")
        async with world.client() as graph:
            assert await graph.up(10)
            assert (await client_of(graph).getspec(CALL, "special")).text == named_spec("special")
        special.unlink()
        with fails(errno.ENOENT):
            await fetch_spec(network, "server", "special", PORT)

    run_with_server(test, backend, volume_filename=str(common), volume_filenames={"special": str(special)})


def client_spec(directory: Path, password: str, volume: str = "brick") -> Path:
    path = directory / "client.vol"
    path.write_text(
        "volume c\n type protocol/client\n option remote-host server\n"
        f" option remote-subvolume {volume}\n option username anna\n option password {password}\nend-volume\n"
    )
    return path


@pytest.mark.parametrize("rules", [{"auth_reject": {"brick": "stranger"}}, {"auth": {"brick": "*,!stranger"}}])
@pytest.mark.parametrize("volume", ["brick", "elsewhere"])
def test_rejected_address_gets_no_spec(backend: str, tmp_path: Path, rules: dict[str, Any], volume: str) -> None:
    path = client_spec(tmp_path, "${password}", volume)

    async def test(world: ServedBrick) -> None:
        assert (await fetch_spec(world.network.at("client"), "server", "any", PORT)).text == path.read_text()
        with fails(errno.EACCES):
            await fetch_spec(world.network.at("stranger"), "server", "any", PORT)

    run_with_server(test, backend, volume_filename=str(path), **rules)


def start_error(backend: str, path: Path) -> str:
    """Return why a server that publishes this file does not start."""

    async def start() -> None:
        async with Graph(Server("s", (Memory("brick"),), listen_port=0, volume_filenames={"id": str(path)})):
            pass

    with pytest.raises(SpecError) as caught:
        anyio.run(start, backend=backend)
    return str(caught.value)


@pytest.mark.parametrize(
    "value",
    [
        "hunter2",
        '"hunter2',
        "${prefix}hunter2",
        "`echo hunter2`",
        "hunter2\n option password ${password}",
        "${password} # option password hunter2",
    ],
)
def test_server_does_not_start_with_a_published_secret(backend: str, tmp_path: Path, value: str) -> None:
    error = start_error(backend, path := client_spec(tmp_path, value))

    assert error.startswith(f"{path}:6:")
    assert "hunter2" not in error


@pytest.mark.parametrize("saved", SAVED)
def test_published_spec_is_decoded_and_checked_for_passwords(backend: str, tmp_path: Path, saved: str) -> None:
    path = client_spec(tmp_path, "${password}")
    text = path.read_text()
    path.write_bytes(SAVED[saved](text))

    async def test(world: ServedBrick) -> None:
        assert (await fetch_spec(world.network.at("client"), "server", "any", PORT)).text == text

    run_with_server(test, backend, volume_filename=str(path))
    path.write_bytes(SAVED[saved](text.replace("${password}", "hunter2")))
    assert "contains a secret" in start_error(backend, path)


@pytest.mark.parametrize("edited", ["hunter2", "${password}\n hunter2"])
@pytest.mark.parametrize("existed", [True, False])
def test_secret_added_after_the_start_is_never_served(
    backend: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, edited: str, existed: bool
) -> None:
    first = client_spec(tmp_path, "${password}").read_text() if existed else None

    async def test(world: ServedBrick) -> None:
        async def fetch() -> str:
            return (await fetch_spec(world.network.at("client"), "server", "any", PORT)).text

        client_spec(tmp_path, edited)
        for _ in range(2):
            if existed:
                assert await fetch() == first
            else:
                with fails(errno.EPERM):
                    await fetch()
        assert client_spec(tmp_path, "${other}").read_text() == await fetch()

    run_with_server(test, backend, volume_filename=str(tmp_path / "client.vol"))
    assert caplog.text.count("is not published") == 1
    assert "hunter2" not in caplog.text


def test_undecodable_spec_is_not_published_and_causes_warning(
    backend: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = client_spec(tmp_path, "hunter2")
    path.write_bytes(path.read_text().encode("utf-16-le"))

    async def test(world: ServedBrick) -> None:
        with fails(errno.EINVAL):
            await fetch_spec(world.network.at("client"), "server", "any", PORT)

    run_with_server(test, backend, volume_filename=str(path))
    assert any("client.vol" in each and "save it as UTF-8" in each for each in caplog.messages)


@pytest.mark.linux
def test_published_fifo_does_not_block_the_server(backend: str, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "client.vol")

    async def test(world: ServedBrick) -> None:
        with fails(errno.EINVAL):
            await fetch_spec(world.network.at("client"), "server", "any", PORT)

    run_with_server(test, backend, volume_filename=str(tmp_path / "client.vol"))


def test_rule_for_another_volume_does_not_withhold_spec(backend: str, tmp_path: Path) -> None:
    path = client_spec(tmp_path, "${password}", "own")
    server = Server("s", (Memory("own"), Memory("other")), auth_reject={"other": "10.*"}, volume_filename=str(path))

    assert server.spec("any", "10.0.0.1:49152") == path.read_text()


def test_getspec_without_spec_fails_with_enoent(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        with fails(errno.ENOENT):
            await fetch_spec(world.network.at("client"), "server", "volume", PORT)

    run_with_server(test, backend)


def test_port_in_use_fails_startup_and_names_address(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        other = Server("other", [Memory("b")], listen_port=PORT, auth={})
        with fails(errno.EADDRINUSE) as caught:
            async with Graph(other, simulated(1, "server", world.network)):
                pass
        assert any(f":{PORT}" in note for note in caught.value.__notes__)

    run_with_server(test, backend)
