"""Options in specs: those of GlusterFS are accepted. Unsupported ones are refused with the reason."""

from pathlib import Path

import pytest

from volgraph.graph import link
from volgraph.graph.options import read_text
from volgraph.translators import Afr, Client, Server
from volgraph.translators.protocol.auth import Rules
from volgraph.volspec import SpecError, load, parse

STOCK_CLIENT = """
volume gv-client-0
    type protocol/client
    option send-gids true
    option transport.socket.lowlat off
    option transport.socket.keepalive-interval 2
    option transport.socket.keepalive-time 20
    option transport.tcp-user-timeout 0
    option transport.socket.ssl-enabled off
    option password 6b1d8e5e-7d2a-4b5e-9d5c-0f4f6f3d8f11
    option username 9b4f3a58-30f6-47e2-8f0e-2b5a1e0a8c77
    option transport.address-family inet
    option transport-type tcp
    option remote-subvolume /B/brick0
    option remote-host server.example
    option ping-timeout 42
    option strict-locks off
end-volume
"""

STOCK_BRICK = """
volume gv-posix
    type storage/memory
end-volume
volume /B/brick0
    type debug/io-stats
    subvolumes gv-posix
end-volume
volume gv-server
    type protocol/server
    option transport.socket.listen-port 24001
    option rpc-auth.auth-glusterfs on
    option rpc-auth.auth-unix on
    option rpc-auth.auth-null on
    option rpc-auth-allow-insecure on
    option transport-type tcp
    option transport.address-family inet
    option auth.login./B/brick0.allow 9b4f3a58-30f6-47e2-8f0e-2b5a1e0a8c77
    option auth.login.9b4f3a58-30f6-47e2-8f0e-2b5a1e0a8c77.password 6b1d8e5e-7d2a-4b5e-9d5c-0f4f6f3d8f11
    option auth-path /B/brick0
    option auth.addr./B/brick0.allow 10.0.0.*,127.0.0.1
    option transport.socket.keepalive 1
    option transport.socket.ssl-enabled off
    option transport.socket.keepalive-time 20
    option transport.socket.keepalive-interval 2
    option transport.socket.keepalive-count 9
    option transport.listen-backlog 1024
    subvolumes /B/brick0
end-volume
"""


def test_stock_client_volfile_is_accepted() -> None:
    graph = link(parse(STOCK_CLIENT))

    client = graph.top
    assert isinstance(client, Client)
    assert (client.remote_port, client.ping_timeout, client.strict_locks) == (None, 42.0, False)
    assert client.username == "9b4f3a58-30f6-47e2-8f0e-2b5a1e0a8c77"
    assert "password" not in repr(client)


def test_stock_brick_volfile_is_accepted() -> None:
    server = link(parse(STOCK_BRICK)).top

    assert isinstance(server, Server)
    assert (server.port, server.bind_address) == (24001, "127.0.0.1")
    assert server.auth == {"/B/brick0": ("10.0.0.*", "127.0.0.1")}
    assert server.auth_login == {"/B/brick0": ("9b4f3a58-30f6-47e2-8f0e-2b5a1e0a8c77",)}
    assert list(server.auth_password) == ["9b4f3a58-30f6-47e2-8f0e-2b5a1e0a8c77"]


@pytest.mark.parametrize("stock", [STOCK_CLIENT, STOCK_BRICK], ids=["client", "brick"])
def test_tls_files_are_accepted_while_tls_is_explicitly_off(stock: str) -> None:
    graph = link(parse(stock.replace("ssl-enabled off", "ssl-enabled off\n option transport.socket.ssl-ca-list /ca")))

    assert any("ssl-ca-list' has no effect" in warning for warning in graph.warnings)


def test_legacy_option_names_are_aliases() -> None:
    fields, problems = read_text(Client, {"remote-host": "h", "remote-subvolume": "v", "transport-timeout": "10"})
    assert (fields["ping_timeout"], problems) == (10.0, {})
    fields, problems = read_text(Server, {"auth.ip.brick.allow": "192.168.*", "bind-address": "0.0.0.0"})
    assert (fields["auth"], fields["bind_address"], problems) == ({"brick": ("192.168.*",)}, "0.0.0.0", {})


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("transport.socket.ssl-crl-path /etc/ssl/crls", "unknown option"),
        ("transport.socket.ssl-ca-list /ca", "ssl-enabled is not set"),
        ("transport-type rdma", "is not one of tcp"),
        ("remote-port 70000", "out of range"),
        ("ping-timeout soon", "not a time"),
        ("ping-timeuot 42", "did you mean 'ping-timeout'?"),
    ],
)
def test_unsupported_options_are_refused_with_the_reason(option: str, message: str) -> None:
    text = f"volume c\n type protocol/client\n option remote-host h\n option remote-subvolume v\n option {option}\n"
    with pytest.raises(SpecError) as caught:
        link(parse(text + "end-volume\n"))

    assert message in str(caught.value)


def test_allow_rule_for_unknown_volume_is_error() -> None:
    spec = STOCK_BRICK.replace("auth.addr./B/brick0.allow", "auth.addr./B/brick1.allow")
    with pytest.raises(SpecError, match="no volume '/B/brick1' below this server") as caught:
        link(parse(spec))

    assert "/B/brick0, gv-posix" in str(caught.value)


def test_client_requires_remote_host_and_subvolume() -> None:
    with pytest.raises(SpecError) as caught:
        link(parse("volume c\n  type protocol/client\nend-volume\n"))

    assert "remote-host" in str(caught.value)
    assert "remote-subvolume" in str(caught.value)


def test_client_rejects_subvolumes_and_server_requires_one() -> None:
    with pytest.raises(SpecError, match="takes at least 1 subvolume, not 0"):
        link(parse("volume s\n  type protocol/server\nend-volume\n"))
    spec = "volume m\n type storage/memory\nend-volume\n"
    spec += STOCK_CLIENT.replace("end-volume", "subvolumes m\nend-volume")
    with pytest.raises(SpecError, match="takes no subvolumes, not 1"):
        link(parse(spec))


def test_every_option_that_glusterd_writes_for_clients_is_known() -> None:
    """Those that affect the safety of changes are also applied."""
    graph = link(load(Path(__file__).with_name("every-client-option.vol")))

    (mirror,) = graph.find(Afr)
    assert (mirror.quorum_type, mirror.quorum_count) == ("fixed", 2)
    assert (mirror.ensure_durability, mirror.eager_lock) == (False, False)
    assert (mirror.favorite_child_policy, mirror.read_subvolume) == ("mtime", "tuned-client-1")
    assert {client.ping_timeout for client in graph.find(Client)} == {43.0}
    assert all(client.strict_locks for client in graph.find(Client))


def test_ping_timeout_defaults_to_ten_seconds() -> None:
    given = {"remote_host": "server", "remote_subvolume": "brick"}

    assert Client("c", **given).ping_timeout == 10
    assert Client("c", **given, ping_timeout=42.0).ping_timeout == 42


# --- who may attach --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rules", "warning"),
    [
        ("", "no client may attach"),
        (
            "addr.b.allow *; login.b.allow anna; login.anna.password x",
            "the addresses in auth.addr.b.allow need no password",
        ),
        ("login.b.allow anna,ben; login.anna.password x", "ben cannot log in: set auth.login.ben.password"),
        ("login.b.allow anna; login.anna.password x; login.ben.password y", "auth.login.ben.password has no effect"),
        ("login.b.allow anna; login.anna.password x", ""),
        ("addr.b.allow *", ""),
    ],
)
def test_ineffective_or_too_permissive_auth_rules_cause_warning(rules: str, warning: str) -> None:
    options = "".join(f"  option auth.{rule.strip()}\n" for rule in rules.split(";") if rule)
    brick = "volume b\n  type storage/memory\nend-volume\n"
    text = f"{brick}volume s\n  type protocol/server\n{options}  subvolumes b\nend-volume\n"
    warnings = link(parse(text)).warnings
    assert [text.removeprefix("volume s: ").startswith(warning) for text in warnings] == ([True] if warning else [])


def test_strict_auth_requires_login_despite_allowed_address() -> None:
    rules = Rules({"b": "*"}, {}, {"b": "anna"}, {"anna": "secret"}, strict=True)
    assert rules.refusal("b", "10.0.0.1:1", None, None) == "a login is required"
    assert rules.refusal("b", "10.0.0.1:1", "anna", "wrong") == "wrong password"
    assert rules.refusal("b", "10.0.0.1:1", "anna", "secret") is None
    assert not rules.mistakes(["b"])


@pytest.mark.parametrize("key", ["remote-host", "remote-port"])
def test_error_does_not_echo_huge_value(key):
    _, problems = read_text(Client, {"remote-host": "h", "remote-subvolume": "v", key: "9" * 100_000})
    assert len(repr(problems[key])) < 500
