"""TLS: which peers are admitted or refused, and the diagnosis of failures."""

import errno
import os
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import attrs
import pytest

import volgraph
from tests.support.protocol.authority import Authority
from tests.support.waiting import until
from volgraph.graph import ROOT_LOC, Call, Flock, Graph, LockCommand, LockType, State
from volgraph.graph.status import Code
from volgraph.opening import fetched
from volgraph.translators import Afr, Client, Memory, Server

pytestmark = [pytest.mark.anyio, pytest.mark.both_loops]
HERE = "IP:127.0.0.1"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    authority = Authority(tmp_path_factory.mktemp("certificates"))
    authority.issue("server", HERE)
    authority.issue("client")
    return authority


def fields(options: dict[str, str]) -> dict[str, object]:
    """Convert spec options to constructor arguments."""
    return {f"ssl_{key.replace('-', '_')}": value if key != "enabled" else True for key, value in options.items()}


@asynccontextmanager
async def serving(options: dict[str, str], **more: object) -> AsyncIterator[Server]:
    server = Server("server", [Memory("brick")], listen_port=0, **{"auth": {"brick": "*"}, **fields(options), **more})
    async with Graph(server):
        yield server


def client(server: Server, options: dict[str, str], name: str = "far", **more: object) -> Client:
    where = {"remote_host": "127.0.0.1", "remote_port": server.port, "remote_subvolume": "brick"}
    return Client(name, **{**where, **fields(options), **more})


async def reason(client: Client) -> str:
    """Return the reason why `client` cannot attach."""
    async with Graph(client) as graph:
        await graph.heard_from_top(10)
        assert client.state is State.DOWN
        return client.down_reason


@pytest.mark.parametrize("option", ["own-cert", "private-key", "ca-list"])
async def test_default_paths_are_refused_on_windows(authority, monkeypatch, option):
    monkeypatch.setattr("volgraph.translators.protocol.auth.IS_WINDOWS", True)
    options = authority.options("server")
    del options[option]

    with pytest.raises(OSError, match=f"ssl-{option}") as caught:
        async with serving(options):
            pass

    assert caught.value.errno == errno.EINVAL


@pytest.mark.slow
async def test_concurrent_large_transfers_work_over_tls(authority: Authority) -> None:
    data = os.urandom(3 << 20)
    async with serving(authority.options("server")) as server:
        async with volgraph.open(client(server, authority.options("client"))) as volume:
            async with anyio.create_task_group() as group:
                for number in range(8):
                    group.start_soon(volume.write_bytes, f"/{number}", data)
            assert {await volume.read_bytes(f"/{number}") == data for number in range(8)} == {True}
            assert server.clients == 1
        await until(lambda: not server.clients)


@pytest.mark.parametrize("secure", [False, True], ids=["plain", "TLS"])
async def test_dying_server_is_not_diagnosed_as_tls_mismatch(authority: Authority, secure: bool) -> None:
    """A dying server accepts one more connection, and closes it."""
    with socket.create_server(("127.0.0.1", 0)) as dying:

        def die() -> None:
            taken, _ = dying.accept()
            dying.close()
            taken.close()

        where = {"remote_host": "127.0.0.1", "remote_port": dying.getsockname()[1], "remote_subvolume": "brick"}
        far = Client("far", **where, **fields(authority.options("client") if secure else {}))
        async with anyio.create_task_group() as group:
            group.start_soon(anyio.to_thread.run_sync, die)
            assert (await reason(far)).endswith(": Connection refused")
        assert [problem.code for problem in far.diagnose()] == [Code.UNREACHABLE]


async def test_tls_server_refuses_plaintext_client(authority: Authority) -> None:
    async with serving(authority.options("server")) as server:
        plain_client = client(server, {})
        assert "closed the connection at the first call" in await reason(plain_client)
        assert "turn on transport.socket.ssl-enabled" in plain_client.diagnose()[0].remedies[-1].purpose
        with pytest.raises(OSError, match="hint: the server may require TLS"):
            await fetched(f"gluster://127.0.0.1:{server.port}/photos", wait=5)
        with socket.create_connection(("127.0.0.1", server.port)) as plain:
            plain.sendall(b"\x80\0\0\x28" + bytes(40))
            plain.settimeout(5)
            reply = await anyio.to_thread.run_sync(_all_of, plain)
        assert not reply.startswith(b"\x80")


def _all_of(plain: socket.socket) -> bytes:
    received = b""
    try:
        while data := plain.recv(4096):
            received += data
    except ConnectionError:
        pass
    return received


async def test_tls_client_refuses_plaintext_server(authority: Authority) -> None:
    async with serving({}) as server:
        secure = client(server, authority.options("client"), username="anna", password="secret")
        assert "during the TLS handshake" in await reason(secure)
        advice = " ".join(remedy.purpose for problem in secure.diagnose() for remedy in problem.remedies)
        assert "turn on transport.socket.ssl-enabled there" in advice
        assert "off" not in advice
        assert not server.clients


@pytest.mark.parametrize("encrypted", [True, False])
async def test_silent_server_is_diagnosed_hung_with_or_without_tls(authority: Authority, encrypted: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as stopped:  # the kernel also accepts for a stopped process
        where = {"remote_host": "127.0.0.1", "remote_port": stopped.getsockname()[1], "remote_subvolume": "brick"}
        options = fields(authority.options("client")) if encrypted else {}
        far = Client("far", **where, **options, ping_timeout=0.5)
        await reason(far)
        (problem,) = far.diagnose()
        assert (problem.code, [remedy.host for remedy in problem.remedies]) == ("server-hung", ["127.0.0.1"])


@pytest.mark.slow
async def test_server_certificate_must_match_host(authority: Authority) -> None:
    options = authority.issue("elsewhere", "DNS:elsewhere.example")
    async with serving(options) as server:
        assert "not valid for '127.0.0.1'" in await reason(client(server, authority.options("client")))
        async with volgraph.open(client(server, authority.options("client"), ssl_check_host=False)) as volume:
            await volume.mkdir("/d")


@pytest.mark.slow
async def test_both_sides_reject_certificate_of_unknown_authority(
    authority: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    untrusted = Authority(tmp_path, "other")
    untrusted.issue("server", HERE)
    mixed = {**untrusted.issue("client"), "ca-list": authority.options("client")["ca-list"]}
    async with serving(authority.options("server")) as server:
        assert "certificate was rejected" in await reason(client(server, untrusted.options("client")))
        refused = client(server, mixed)
        assert "TLS: " in await reason(refused)
        (problem,) = refused.diagnose()
        assert problem.code == "certificate-refused"
        assert mixed["own-cert"] in problem.remedies[0].purpose
        assert not server.clients
    assert "may not attach: TLS: the peer's certificate was rejected: unable to get local issuer" in caplog.text


@pytest.fixture(scope="module")
def indirect(authority: Authority) -> dict[str, str]:
    """The options of a peer whose certificate has one intermediate authority."""
    options = authority.intermediate("middle").issue("indirect", HERE)
    with open(options["own-cert"], "a") as chain:
        chain.write(Path(options["ca-list"]).read_text())
    return {**options, "ca-list": authority.options("server")["ca-list"]}


@pytest.mark.slow
async def test_cert_depth_limits_the_chain_of_a_client(authority: Authority, indirect, caplog) -> None:
    async with serving(authority.options("server"), ssl_cert_depth=0) as server:
        await reason(client(server, indirect))
        assert "exceeds ssl-cert-depth 0" in caplog.text
        async with volgraph.open(client(server, authority.options("client"))) as volume:
            await volume.mkdir("/d")


async def test_cert_depth_limits_the_chain_of_a_server(indirect) -> None:
    async with serving(indirect, ssl_cert_depth=1) as server:
        assert "exceeds ssl-cert-depth 0" in await reason(client(server, indirect, ssl_cert_depth=0))
        async with volgraph.open(client(server, indirect, ssl_cert_depth=1)) as volume:
            await volume.mkdir("/d")


@pytest.mark.slow
async def test_ssl_allow_admits_only_listed_certificate_names(authority: Authority) -> None:
    authority.issue("anna")
    async with serving(authority.options("server"), auth={}, ssl_allow={"brick": "anna"}) as server:
        async with volgraph.open(client(server, authority.options("anna"))) as volume:
            await volume.mkdir("/d")
        assert "does not name the certificate of 'client'" in await reason(client(server, authority.options("client")))


async def test_missing_or_invalid_tls_file_is_named_in_error(authority: Authority, tmp_path: Path) -> None:
    options = {**authority.options("client"), "private-key": str(tmp_path / "none.key")}
    with pytest.raises(FileNotFoundError, match=r"none.key"):
        async with volgraph.open(Client("far", remote_host="127.0.0.1", remote_subvolume="b", **fields(options))):
            pass
    options = {**authority.options("client"), "ca-list": authority.options("client")["private-key"]}
    with pytest.raises(OSError, match=r"TLS cannot use transport.socket.ssl-ca-list.*client.key"):
        async with volgraph.open(Client("far", remote_host="127.0.0.1", remote_subvolume="b", **fields(options))):
            pass


@pytest.mark.parametrize("is_server", [True, False])
async def test_encrypted_key_is_named_with_a_remedy(authority: Authority, tmp_path: Path, is_server: bool) -> None:
    options, path = authority.options("server"), tmp_path / "locked.key"
    encrypt = ("openssl", "pkey", "-in", options["private-key"], "-out", path, "-aes256", "-passout", "pass:words")
    subprocess.run(encrypt, check=True)
    given = fields({**options, "private-key": str(path)})
    if is_server:
        node = Server("server", [Memory("brick")], listen_port=0, **given)
    else:
        node = Client("far", remote_host="127.0.0.1:1", remote_subvolume="b", **given)

    (warning,) = node.secret_files()[0].mismatches()
    assert "locked.key is encrypted" in warning
    with pytest.raises(OSError, match=r"(?s)locked.key is encrypted.*openssl pkey") as caught:
        async with Graph(node):
            pass
    assert caught.value.errno == errno.EINVAL


def test_password_without_tls_causes_warning() -> None:
    far = Client("far", remote_host="nas", remote_subvolume="b", username="anna", password="secret")
    assert "unencrypted" in far.warnings()[0]
    assert not Client("far", remote_host="nas", remote_subvolume="b").warnings()
    assert not attrs.evolve(far, remote_host="127.0.0.1").warnings()
    assert not any("password" in warning for warning in attrs.evolve(far, ssl_enabled=True).warnings())


async def test_server_stops_cleanly_while_a_client_waits_for_a_lock(authority: Authority) -> None:
    """The request fails after its session has shut TLS down, so the reply must be dropped."""

    async def lock(node, owner):
        await node.inodelk(Call(lk_owner=owner), "domain", ROOT_LOC, LockCommand.WAIT, Flock(LockType.WRITE))

    async with serving(authority.options("server")) as server:
        await lock(server.child, b"holder")
        async with Graph(far := client(server, authority.options("client"))) as graph:
            assert await graph.up(10)
            waiting = graph.tasks.start(lock(far, b"waiter"))
            await anyio.wait_all_tasks_blocked()
            await far.lookup(Call(), ROOT_LOC)
            server.stop_serving()
            with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOTCONN):
                await waiting


@pytest.mark.slow
async def test_strict_mirror_shares_its_data_through_a_relay(authority):
    accepting, connecting, data = authority.options("server"), authority.options("client"), os.urandom(1 << 18)
    async with serving(accepting) as a, serving(accepting) as b, serving(accepting) as c:
        leaves = [client(leaf, connecting, name) for name, leaf in zip("abc", (a, b, c), strict=True)]
        site = Server("site", leaves, listen_port=0, auth=dict.fromkeys("abc", "*"), **fields(accepting))
        async with Graph(site):
            replicas = [client(site, connecting, name, remote_subvolume=name) for name in "abc"]
            async with volgraph.open(Afr.recommended("mirror", replicas)) as volume:
                await volume.write_bytes("/f", data)
                assert [len(each.inboxes) for each in site._receivers] == [3]
        assert all(leaf.child.image()["/f"].content == data for leaf in (a, b, c))
