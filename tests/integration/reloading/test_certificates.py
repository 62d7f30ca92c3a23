"""A reload loads renewed certificates. `check`, `status` and the log warn of those that expire."""

import errno
import json
import signal
import ssl
import time
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.commands import command
from tests.support.protocol.authority import Authority
from tests.support.reloading import publish, service
from tests.support.waiting import HANG_SECONDS, until, wait_until
from volgraph.graph import State
from volgraph.graph.runtime.seams import Clock
from volgraph.graph.status import Code, Impact
from volgraph.translators.protocol.certificates import TlsFiles, decode_certificate
from volgraph.translators.protocol.wire.handshake import Limits

pytestmark = pytest.mark.anyio
HERE, DAY = "IP:127.0.0.1", 86400
EXPIRING, EXPIRED = Code.CERTIFICATE_EXPIRING, Code.CERTIFICATE_EXPIRED


def volume(name, kind, children, *options):
    lines = [f"volume {name}", f"type {kind}", *(f"option {each}" for each in options)]
    return "\n".join([*lines, children and f"subvolumes {children}", "end-volume\n"])


def tls(name):
    files = (f"own-cert {name}.pem", f"private-key {name}.key", "ca-list ca.pem")
    return [f"transport.socket.ssl-{each}" for each in ("enabled on", *files)]


def server_spec(*options, of_brick=()):
    text = "".join(volume(name, "storage/posix", "", f"directory {name}", *of_brick) for name in "abc")
    allowed = (f"auth.addr.{name}.allow 127.0.0.1" for name in "abc")
    text += volume("server", "protocol/server", "a b c", "listen-port 0", *allowed, *tls("server"), *options)
    Path("server.vol").write_text(text)
    return "server.vol"


def client(name, port):
    where = (f"remote-host 127.0.0.1:{port}", f"remote-subvolume {name}", "reconnect-interval 0.05")
    return volume(name, "protocol/client", "", *where, *tls("client"))


def client_spec(port, *options):
    text = "".join(client(name, port) for name in "abc") + volume("mirror", "cluster/afr", "a b c", *options)
    Path("client.vol").write_text(text)
    return "client.vol"


@pytest.fixture
def authority(tmp_path, monkeypatch):
    """The working directory has three bricks, and certificates that expire in five days."""
    monkeypatch.chdir(tmp_path)
    for name in "abc":
        Path(name).mkdir()
    return issued(Authority(tmp_path), days=5)


def issued(authority, days=365):
    authority.issue("server", HERE, days)
    authority.issue("client", days=days)
    return authority


@pytest.fixture
async def server(authority, monkeypatch):
    monkeypatch.setattr("volgraph.translators.protocol.server.extensions.FRESH_SECONDS", -1)
    async with volgraph.open(server_spec(), reloadable=True) as vol:
        yield vol


async def expiry(vol):
    """Return the code and the host of each finding about a certificate."""
    findings = (await vol.health()).findings
    return sorted((each.code, each.remedies[0].host) for each in findings if each.code in (EXPIRING, EXPIRED))


@pytest.mark.parametrize("strict", ["on", "off"])
async def test_renewal_ends_warnings_and_keeps_connections_and_locks(server, tmp_path, strict):
    spec = client_spec(server.graph.top.port, f"strict-writes {strict}")
    async with volgraph.open(spec, reloadable=True) as vol, vol.open("/f", "w") as file, file.lock():
        issued(Authority(tmp_path))
        assert await expiry(vol) == [(EXPIRING, ""), *[(EXPIRING, "127.0.0.1")] * 3]
        accepted = server.graph.top.accepted
        await server.reconfigure()
        assert await expiry(vol) == [(EXPIRING, "")]
        await vol.reconfigure()
        await file.write(b"data")
        assert (await expiry(vol), server.graph.top.accepted) == ([], accepted)
        async with volgraph.open(spec) as second, second.open("/f", "a") as other:
            with pytest.raises(BlockingIOError):
                async with other.lock(wait=False):
                    pass


@pytest.mark.parametrize("edit", ["server", "brick"])
async def test_reload_of_edited_spec_renews_server_certificate(server, tmp_path, edit):
    issued(Authority(tmp_path)).issue("server", HERE, days=9)
    await server.reconfigure(
        server_spec("lock-grace 7") if edit == "server" else server_spec(of_brick=["io-timeout 9"])
    )
    async with volgraph.open(client_spec(server.graph.top.port)) as vol:
        assert await expiry(vol) == [(EXPIRING, "127.0.0.1")] * 3


@pytest.mark.parametrize("of_brick", [[], ["io-timeout 9"]], ids=["same-spec", "edited-spec"])
@pytest.mark.parametrize("spec", ["current/server.vol", "linked.vol"])
async def test_server_loads_certificates_from_switched_directory(authority, tmp_path, spec, of_brick):
    def release(of_brick=()):
        text = Path(server_spec(of_brick=of_brick)).read_bytes().replace(b"directory ", b"directory ../")
        files = {name: Path(name).read_bytes() for name in ("server.pem", "server.key", "ca.pem")}
        publish(tmp_path / "current", {"server.vol": text, **files})

    release()
    Path("linked.vol").symlink_to("current/server.vol")
    async with volgraph.open(spec, reloadable=True) as server:
        brick = server.graph.node("a")
        issued(Authority(tmp_path))
        release(of_brick)
        await server.reconfigure()
        await server.reconfigure()  # rereads the files that the running server names
        assert (server.graph.node("a") is brick) == (not of_brick)
        async with volgraph.open(client_spec(server.graph.top.port)) as vol:
            assert await expiry(vol) == []


async def test_client_reconnects_with_renewed_certificate(server, tmp_path):
    async with volgraph.open(client_spec(server.graph.top.port), reloadable=True) as vol:
        issued(Authority(tmp_path))
        await server.reconfigure(server_spec(of_brick=["io-timeout 9"]))  # disconnects the mirror
        await until(lambda: "TLS" in vol.graph.node("a").down_reason)
        await vol.reconfigure()
        await until(lambda: vol.graph.top.state is State.UP)
        assert await expiry(vol) == []


async def test_restarted_off_site_target_gets_renewed_certificate(server, tmp_path):
    Path("near").mkdir()
    text = client("a", server.graph.top.port) + volume("near", "storage/posix", "", "directory near")
    Path("copy.vol").write_text(text + volume("top", "features/follow", "near", "target a"))
    Path("client.key").unlink()
    async with volgraph.open("copy.vol", reloadable=True) as vol:
        await vol.write_bytes("/f", b"data")
        assert not (await vol.heal()).clean  # the target does not start
        issued(Authority(tmp_path))
        assert not (await vol.heal()).clean  # it starts, and does not trust the server
        issued(Authority(tmp_path))
        await server.reconfigure()
        await vol.reconfigure()
        with anyio.fail_after(HANG_SECONDS):
            while not (await vol.heal()).clean:  # noqa: ASYNC110
                await anyio.sleep(0.05)


async def test_unusable_file_fails_reload_and_keeps_old_certificates(server, authority):
    authority.issue("server", HERE)
    for path in map(Path, ("server.pem", "server.key", "ca.pem")):
        whole = path.read_bytes()
        other = Path("client.key" if path.name != "server.pem" else "client.pem").read_bytes()
        cut_list = [whole + whole[:100]] if path.suffix == ".pem" else []
        for broken in (b"", whole[:100], other, *cut_list, None):
            path.unlink() if broken is None else path.write_bytes(broken)
            with pytest.raises(OSError) as caught:
                await server.reconfigure()
            assert caught.value.errno == (errno.ENOENT if broken is None else errno.EINVAL)
            assert path.name in caught.value.filename
        path.write_bytes(whole)
    async with volgraph.open(client_spec(server.graph.top.port)) as vol:
        assert (EXPIRING, "127.0.0.1") in await expiry(vol)


async def test_expired_certificate_degrades_server_and_its_clients(server, authority, monkeypatch):
    authority.issue("client")
    Path("client.vol").write_text(client("a", server.graph.top.port))
    async with volgraph.open("client.vol") as vol:
        assert [(await each.health()).verdict for each in (server, vol)] == ["healthy"] * 2
        monkeypatch.setattr(Clock, "time_ns", lambda _: time.time_ns() + 6 * DAY * 10**9)
        assert [(await each.health()).verdict for each in (server, vol)] == ["degraded"] * 2
        assert await expiry(vol) == [(EXPIRED, "127.0.0.1")]
        assert [each.line for each in (await vol.health()).commands] == ["volgraph reload SPEC"]


async def test_client_judges_glusterfs_server_by_its_handshake(server, authority):
    authority.issue("client")
    async with volgraph.open(client_spec(server.graph.top.port)) as vol:
        node = vol.graph.node("a")
        assert not node.diagnose()
        node._attached.limits = Limits()
        assert [each.code for each in node.diagnose()] == [EXPIRING]


def test_expired_authority_degrades_only_if_it_is_needed(tmp_path):
    old, new = Authority(tmp_path, "old", days=40), Authority(tmp_path, "new")
    (both := tmp_path / "both").write_text((tmp_path / "old.pem").read_text() + (tmp_path / "new.pem").read_text())

    def found(issuer, days):
        own = issuer.issue("own")
        files = TlsFiles(True, own["own-cert"], own["private-key"], str(both), None)
        return [(each.code, each.impact) for each in files.expiry_on_disk(time.time() + days * DAY)]

    assert found(old, 9) == []
    assert found(old, 11) == [(EXPIRING, Impact.NOTICE)]
    assert found(old, 41) == [(EXPIRED, Impact.DEGRADED)]
    assert found(new, 41) == [(EXPIRED, Impact.NOTICE)]


@pytest.mark.parametrize("days", [5, 36500], ids=["two-digit-year", "four-digit-year"])
def test_decoder_agrees_with_openssl_and_survives_damage(tmp_path, days):
    Authority(tmp_path, days=days)
    context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    (der,), (fields,) = context.get_ca_certs(binary_form=True), context.get_ca_certs()
    found = decode_certificate(der)
    assert (found.name, found.expires.timestamp()) == ("ca", ssl.cert_time_to_seconds(fields["notAfter"]))
    for offset in range(len(der)):
        assert decode_certificate(der[:offset]) is None
        decode_certificate(der[:offset] + b"\xff" + der[offset + 1 :])


def test_commands_judge_what_server_and_keeper_have_loaded(authority, tmp_path):
    def codes(spec):
        findings = json.loads(command("status", "--format", "json", spec).stdout)["findings"]
        return {each["code"] for each in findings} & {EXPIRING, EXPIRED}

    assert "server.pem" in command("check", server_spec()).stderr
    with service("serve", "server.vol", cwd=tmp_path) as server:
        port = int(server.line.rpartition(":")[2])
        with service("keep", client_spec(port), cwd=tmp_path) as keeper:
            issued(authority)
            for name, process in {"server": server, "client": keeper}.items():
                spec = f"{name}.vol"
                wait_until(lambda: f"{name}.pem" in process.log.read_text())  # noqa: B023
                assert codes(spec) == {EXPIRING}
                assert f"pid {process.pid}" in command("check", spec).stderr
                Path("ca.pem").rename("moved")
                assert command("reload", spec).returncode == 1
                Path("moved").rename("ca.pem")
                process.send_signal(signal.SIGHUP)
                wait_until(lambda: not codes(spec))  # noqa: B023
                done = command("reload", spec)
                assert (done.returncode, f"{name}.pem" in done.stdout) == (0, True)
                assert ".pem" not in command("check", spec).stderr
