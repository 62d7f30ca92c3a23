"""The rules for addresses and logins of clients."""

import errno
import socket
from pathlib import Path

import anyio
import pytest

import volgraph
from volgraph.cli.main import main
from volgraph.graph import Graph, State
from volgraph.graph.net.asyncio import Sockets
from volgraph.translators import Client, Memory, Server
from volgraph.translators.protocol.auth import Rules, listed, matches
from volgraph.translators.protocol.server import server as server_module
from volgraph.volspec import SpecError

PEER = "192.168.1.7:49152"


def rules(**given: object) -> Rules:
    return Rules(**{"allow": {}, "reject": {}, "logins": {}, "passwords": {}, **given})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("patterns", "accepted"),
    [
        ("*", True),
        ("192.168.1.*", True),
        ("192.168.1.7", True),
        ("192.168.1.0/24", True),
        ("10.0.0.0/8", False),
        ("10.*,192.168.*", True),
        ("192.168.*,!192.168.1.7", False),
        ("!192.168.1.7", False),
        ("not/anetwork", False),
        ("", False),
    ],
)
def test_address_matches_patterns_and_networks(patterns: str, accepted: bool) -> None:
    assert matches("192.168.1.7", listed(patterns)) is accepted


def test_ipv6_addresses_are_matched_too() -> None:
    assert matches("fe80::1", listed("fe80::/10"))
    assert rules(allow={"v": "::1"}).refusal("v", "::1:49152", None, None) is None


@pytest.mark.parametrize(
    ("given", "username", "password", "reason"),
    [
        ({}, None, None, "neither"),
        ({"allow": {"v": "192.168.*"}}, None, None, None),
        ({"allow": {"v": ("192.168.*",)}}, None, None, None),
        ({"allow": {"w": "*"}}, None, None, "neither"),
        ({"allow": {"v": "10.*"}}, None, None, "neither the address nor the login"),
        ({"allow": {"v": "*"}, "reject": {"v": "192.168.1.7"}}, None, None, "reject"),
        ({"allow": {"v": "*"}, "insecure_ports": False}, None, None, "privileged"),
        ({"logins": {"v": "u"}, "passwords": {"u": "p"}}, "u", "p", None),
        ({"logins": {"v": "u"}, "passwords": {"u": "p"}}, "u", "q", "wrong password"),
        ({"logins": {"v": "u"}, "passwords": {"u": "p"}}, "u", None, "wrong password"),
        ({"logins": {"v": "u"}}, "u", "", "wrong password"),
        ({"logins": {"v": "u"}, "passwords": {"w": "p"}}, "w", "p", "neither"),
        ({"allow": {"v": "*"}, "logins": {"v": "u"}, "passwords": {"u": "p"}}, "u", "q", "wrong password"),
        ({"logins": {"v": "u"}, "passwords": {"u": "pä"}}, "u", "pä", None),
        ({"logins": {"v": "u"}, "passwords": {"u": "p\udcff"}}, "u", "p\udcff", None),
        ({"logins": {"v": "u"}, "passwords": {"u": "p"}}, "u", "p\udcff", "wrong password"),
    ],
)
def test_client_needs_matching_allow_rule_and_no_rejection(
    given: dict[str, object], username: str | None, password: str | None, reason: str | None
) -> None:
    refusal = rules(**given).refusal("v", PEER, username, password)

    assert refusal is None if reason is None else reason in (refusal or "")


@pytest.mark.parametrize(
    ("address", "pattern"), [("::1", "0:0:0:0:0:0:0:1"), ("fe80::1", "FE80::1"), ("::ffff:10.0.0.1", "10.0.0.0/8")]
)
def test_any_notation_of_an_address_matches(address: str, pattern: str) -> None:
    assert matches(address, [pattern])


@pytest.mark.parametrize(
    ("address", "pattern", "is_match"),
    [
        ("2001:db8::1", "2001:db8:0:0:*", True),
        ("2001:db8::1", "2001:db8:0:*", True),
        ("2001:db8:0:0:1::", "2001:db8::*", True),
        ("fe80::1%eth0", "fe80:0:*%eth0", True),
        ("::ffff:10.0.0.1", "10.0.0.*", True),
        ("2001:db8:0:1::1", "2001:db8:0:0:*", False),
        ("2001:db8:0:1::1", "2001:db8::*", False),
        ("fe80::1%eth1", "fe80:0:*%eth0", False),
    ],
)
def test_wildcard_matches_any_spelling_of_an_ipv6_address(address: str, pattern: str, is_match: bool) -> None:
    assert matches(address, [pattern]) is is_match


def test_repr_of_rules_has_no_password() -> None:
    assert "hunter2" not in repr(rules(passwords={"anna": "hunter2"}))


# --- rules that cannot take effect -----------------------------------------------------------------------------------


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace DNS: `laptop` is the loopback address, and no other name exists."""

    def getaddrinfo(host: str, port: int | None, *args: object, **kwargs: object) -> list[tuple[object, ...]]:
        if host not in ("laptop", "127.0.0.1"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", ("127.0.0.1", port or 0))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


def check_output(tmp_path: Path, capsys: pytest.CaptureFixture[str], *options: str, status: int = 0) -> str:
    lines = "".join(f"  option {option}\n" for option in options)
    (tmp_path / "s.vol").write_text(
        "volume disk\n  type storage/memory\nend-volume\n"
        "volume brick\n  type performance/io-threads\n  subvolumes disk\nend-volume\n"
        f"volume s\n  type protocol/server\n{lines}  subvolumes brick\nend-volume\n"
    )
    assert main(["check", str(tmp_path / "s.vol")]) == status
    return "\n".join(line for line in capsys.readouterr().err.splitlines() if "io-threads" not in line)


@pytest.mark.usefixtures("resolver")
@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        ("auth.addr.brik.reject 127.0.0.1", "no volume 'brik'"),
        ("auth.addr.disk.reject 127.0.0.1", "none attaches to 'disk'"),
        ("auth.addr.brick.reject !127.0.0.1", "lists no address to reject"),
        ("auth.addr.brick.reject 127.0.0.0/33", "write a valid network"),
        ('auth.addr.brick.reject "192.0.2.1 127.0.0.1"', "separate addresses with commas"),
        ('auth.addr.brick.reject "10.*,!10.0.0.1 127.0.0.1"', "separate addresses with commas"),
        ("auth.addr.brick.reject 192.0.2.1;127.0.0.1", "separate addresses with commas"),
        ("auth.addr.brick.reject 127.0.0.256", "write an address"),
        ("auth.addr.brick.reject 127.0.0", "write an address"),
        ("auth.addr.brick.reject 127.0.0.1-9", "write an address"),
        ("auth.addr.brick.reject 127.0.0.1:24007", "write an address"),
        ("auth.addr.brick.reject *.example.com", "wildcards match only numeric addresses"),
        ("auth.addr.brick.reject 192.300.*", "wildcards match only numeric addresses"),
        ("auth.addr.brick.reject [::1]", "wildcards match only numeric addresses"),
        ("auth.addr.brick.reject 2001:0db8:*", "omit leading zeros"),
        ("auth.addr.disk.allow *,!10.0.0/8", "write a valid network"),
        ('auth.addr.disk.allow "*,10.* !10.0.0.1"', "separate addresses with commas"),
        ("auth.login.brik.ssl-allow anna", "no volume 'brik'"),
        ("auth.login.brick.ssl-allow anna", "without TLS"),
        ("auth.login.brick.password hunter2", "no client needs a password"),
        ('auth.login.anna.password ""', "is empty"),
        ("rpc-auth.addr.brick.reject 127.0.0.1", "unknown option"),
        ("transport.socket.ssl-crl-path /crl", "unknown option"),
    ],
)
def test_restriction_that_cannot_be_applied_is_error_at_its_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], rule: str, reason: str
) -> None:
    error = check_output(tmp_path, capsys, "auth.addr.brick.allow 127.*", rule, status=1)

    assert error.startswith(f"{tmp_path / 's.vol'}:11:")
    assert reason in error
    assert "hunter2" not in error


@pytest.mark.usefixtures("resolver")
@pytest.mark.parametrize(
    ("given", "reason"),
    [
        (("auth.addr.brick.allow *", "auth.addr.brick.reject nowhere"), "cannot resolve 'nowhere'"),
        (("auth.addr.brick.allow *,!nowhere",), "cannot resolve '!nowhere'"),
        (("auth.addr.brick.allow !10.*", "auth.login.brick.allow anna"), "a client that has a login"),
        (("auth.addr.brick.allow *", "transport.socket.ssl-ca-list /ca"), "ssl-enabled is not set"),
    ],
)
def test_check_refuses_rules_that_would_admit_too_many(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], given: tuple[str, ...], reason: str
) -> None:
    assert reason in check_output(tmp_path, capsys, *given, status=1)


@pytest.mark.usefixtures("resolver")
@pytest.mark.parametrize(
    "rule",
    [
        "auth.addr.disk.allow *.example.com",
        "auth.addr.disk.allow nowhere",
        "auth.addr.brick.reject 10.*,!10.0.0/8",
        "auth.addr.brick.reject 10.*,!nowhere",
    ],
)
def test_permission_without_effect_is_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str], rule: str) -> None:
    (warning,) = check_output(tmp_path, capsys, "auth.addr.brick.allow 127.*", rule).splitlines()

    assert f"{rule.split()[0]} has no effect" in warning


def test_empty_reject_list_is_accepted(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert check_output(tmp_path, capsys, "auth.addr.brick.allow *", 'auth.addr.brick.reject ""') == ""


@pytest.mark.usefixtures("resolver")
def test_check_accepts_rules_that_work(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    reject = "auth.addr.brick.reject laptop,unix,::1,fe80:*,10.*,10.0.?.[1-5],10.0.0.0/255.0.0.0,!10.0.0.1"
    assert check_output(tmp_path, capsys, "auth.addr.brick.allow *", reject) == ""


def test_check_refuses_a_rule_that_its_alias_overrides(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    given = ("auth.addr.brick.allow *", "auth.ip.brick.reject 10.*", "auth.addr.brick.reject 11.*")
    assert "is an alias of" in check_output(tmp_path, capsys, *given, status=1)


def test_ssl_allow_alone_admits_clients(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    warnings = check_output(tmp_path, capsys, "transport.socket.ssl-enabled on", "auth.login.brick.ssl-allow anna")
    assert "no client may attach" not in warnings


@pytest.mark.anyio
@pytest.mark.both_loops
@pytest.mark.usefixtures("resolver")
@pytest.mark.parametrize(
    ("allow", "reject", "admitted"),
    [("*", "laptop", False), ("*,!laptop", "10.*", False), ("laptop", "10.*", True), ("nowhere", "10.*", False)],
)
async def test_host_names_are_resolved_at_startup(
    allow: str, reject: str, admitted: bool, caplog: pytest.LogCaptureFixture
) -> None:
    server = Server("s", (Memory("brick"),), listen_port=0, auth={"brick": allow}, auth_reject={"brick": reject})
    async with Graph(server):
        client = Client("c", remote_host="127.0.0.1", remote_port=server.port, remote_subvolume="brick")
        async with Graph(client) as graph:
            with anyio.fail_after(60):
                while client.state is State.UNKNOWN:
                    await graph.next_change()
            assert (client.state is State.UP) is admitted
            assert ("Authentication failed" in client.down_reason) is not admitted
    assert ("'nowhere' in auth.addr.brick.allow has no effect" in caplog.text) is (allow == "nowhere")


@pytest.mark.anyio
@pytest.mark.both_loops
async def test_resolver_that_hangs_fails_the_start_only_for_a_restriction(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(Sockets, "resolve", lambda self, host: anyio.sleep_forever())
    monkeypatch.setattr(server_module, "RESOLVE_SECONDS", 0.01)
    async with Graph(Server("s", (Memory("brick"),), listen_port=0, auth={"brick": "laptop"})):
        assert "the host name cannot be resolved" in caplog.text
    server = Server("s", (Memory("brick"),), listen_port=0, auth_reject={"brick": "laptop"})
    with pytest.raises(OSError, check=lambda error: error.errno == errno.EHOSTUNREACH):
        async with Graph(server):
            pass
    assert server.port == 0


@pytest.mark.anyio
@pytest.mark.parametrize("enter", [Graph, volgraph.open])
async def test_python_stack_does_not_start_with_a_misspelled_reject(enter) -> None:
    server = Server("s", (Memory("brick"),), listen_port=0, auth={"brick": "*"}, auth_reject={"brik": "127.0.0.1"})
    with pytest.raises(SpecError, match="no volume 'brik'"):
        async with enter(server):
            pass
    assert server.port == 0
