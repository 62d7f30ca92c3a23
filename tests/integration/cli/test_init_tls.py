"""The TLS of plain `init`, and `renew` for its volumes. No host is contacted: the interop tier runs the servers."""

import errno
import os
import shutil
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command, run_printed
from tests.support.init import handshake, refused, snapshot, succeeds
from volgraph.cli import init_files
from volgraph.cli.deploy import credentials
from volgraph.translators import Client, Follow, Server

A, B, C, D, E = (f"{name}.invalid:/srv/data" for name in "abcde")


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def endpoints(spec):
    nodes = volgraph.link(volgraph.load(spec)).nodes
    targets = [node.target for node in nodes if isinstance(node, Follow)]
    return [node for node in (*nodes, *targets) if isinstance(node, Client | Server)]


def specs():
    return [*Path().glob("*.vol"), *Path().glob("*.yaml")]


@pytest.mark.parametrize(
    "words",
    [
        ("m.vol", A, B),
        ("my ~m.v2.yaml", "--recommended", A, "192.0.2.1:/srv/x", "[2001:db8::1]:/srv/y"),
        ("m.vol", "here", A),
        ("m.vol", "--offsite", A, "here", "there"),
        ("m.vol", "--pool", A, B),
        ("m.vol", "--pool", "--replicas=2", A, B, C, D),
        ("m.vol", "--tree", A, B, C, D, E),
        ("m.vol", "--tree", "--glusterfs-rules", A, B, C, D),
    ],
    ids=" ".join,
)
def test_every_link_has_tls_and_each_spec_gets_only_its_own_files(words):
    succeeds("init", *words)
    nodes = [node for spec in specs() for node in endpoints(spec)]
    servers = [node.ssl_own_cert for node in nodes if isinstance(node, Server)]

    assert servers
    assert all(node.ssl_enabled for node in nodes)
    for client in (node for node in nodes if isinstance(node, Client)):
        assert sum(handshake(server, client.ssl_own_cert, client.endpoint.host) for server in servers) == 1
    for spec in specs():
        named = {
            path for node in endpoints(spec) for path in (node.ssl_own_cert, node.ssl_private_key, node.ssl_ca_list)
        }
        (directory,) = {Path(path).parent for path in named}
        assert set(map(str, directory.iterdir())) == named
    keys = [path.read_bytes() for path in Path().rglob("*.key")]
    assert len(set(keys)) == len(keys)
    private = [*specs(), *Path().glob("*.tls/**"), *Path().glob("*.authority/**")]
    assert not any(path.stat().st_mode & 0o077 for path in private)


def test_spec_and_its_tls_directory_work_in_another_directory():
    os.mkdir("old")
    output = succeeds("init", "old/m.vol", A, B)
    os.rename("old", "new")

    assert "scp -rp old/m.a.vol old/m.a.tls a.invalid:" in output
    assert all(os.path.isfile(node.ssl_private_key) for spec in Path("new").glob("*.vol") for node in endpoints(spec))


@pytest.mark.parametrize(
    "words", [("--no-tls", A, B), ("here", "localhost:{}/a", "[::1]:{}/b")], ids=["flag", "loopback"]
)
def test_clear_text_needs_the_flag_or_loopback_and_no_cryptography(words, monkeypatch):
    monkeypatch.setattr(credentials, "find_spec", lambda name: None)
    succeeds("init", "m.vol", *(word.format(os.getcwd()) for word in words))

    assert {bool(node.ssl_enabled) for spec in specs() for node in endpoints(spec)} == {False}
    assert not [*Path().rglob("*.key")]


def test_missing_cryptography_is_refused_before_any_write(monkeypatch):
    monkeypatch.setattr(credentials, "find_spec", lambda name: None)
    assert "cipher" in refused("m.vol", "here", A, status=2)


@pytest.mark.parametrize("step", ["--resume", "--new-disk"])
def test_later_steps_refuse_the_flag(step):
    succeeds("init", "m.vol", A, B)
    refused(step, "--no-tls", "m.a.vol", status=2)


@pytest.mark.parametrize("name", ["m.tls", "m.a.tls", "m.authority"])
def test_existing_tls_directory_is_never_overwritten(name):
    os.mkdir(name)
    assert name in refused("m.vol", "here", A)


def test_dry_run_shows_tls_and_writes_nothing():
    assert "ssl-enabled on" in succeeds("init", "--dry-run", "m.vol", A, B)
    assert not os.listdir()


@pytest.mark.parametrize("module", ["volgraph.cli.deploy.layout", init_files.__name__], ids=["certificate", "spec"])
def test_failed_write_leaves_nothing(module, monkeypatch):
    synced = []

    def sync_file(fd):
        synced.append(fd)
        if len(synced) == 4:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(f"{module}.sync_file", sync_file)
    assert "No space" in refused("m.vol", "here", A, B, C)


@pytest.mark.parametrize("flags", [(), ("--no-tls",)], ids=["tls", "no-tls"])
def test_rewritten_spec_has_the_tls_options_of_the_lost_one(flags):
    succeeds("init", "used.vol", "here", "a")  # labels the brick, as the volume with a server would have
    succeeds("init", *flags, "m.vol", "other", A)
    lost = volgraph.load("m.vol").volumes["a"].option_map
    os.unlink("m.vol")
    shutil.rmtree("m.tls", ignore_errors=True)

    done = command("init", *flags, "m.vol", "here", A)
    assert volgraph.parse(done.stdout).volumes["a"].option_map == lost | {"password": "FILL-IN"}
    if not flags:
        run_printed(next(line for line in done.stderr.splitlines() if "renew" in line).rpartition(": ")[2])
        assert handshake("m.a.tls/server-a.invalid.pem", "m.tls/client.pem", "a.invalid")


# --- renew ------------------------------------------------------------------------------------------------------------


def test_renew_replaces_exactly_the_certificates_of_its_volume():
    succeeds("init", "--tree", "m.vol", A, B, C, D, "[2001:db8::1]:/srv/x")
    ours = snapshot()
    succeeds("init", "m.old.vol", A, B)
    before = snapshot()
    output = succeeds("renew", "m.authority")

    changed = dict(snapshot().items() - before.items())
    assert set(changed) == {path for path in ours if path.suffix == ".pem" and path.name != "ca.pem"}
    assert output.count("scp -rp") == 5
    assert handshake(next(Path().glob("*/server-2001*.pem")), "m.tls/client.pem", "2001:db8::1")


@pytest.mark.parametrize("name", ["m.authority/ca.key", "m.tls/client.key", "m.b.tls/server-b.invalid.pem"])
def test_renew_changes_nothing_if_a_file_is_foreign_damaged_or_missing(name):
    os.mkdir("other")
    for spec in ("m.vol", "other/m.vol"):
        succeeds("init", spec, A, B)
    for damage in (Path("other", name).replace, lambda path: path.write_text("x"), Path.unlink):
        damage(Path(name))
        before = snapshot()
        assert (command("renew", "m.authority").returncode, snapshot()) == (1, before)


@pytest.mark.parametrize("moved", [["m.b.tls"], ["m.b.tls", "m.b.vol"], ["m.b.tls", "m.vol"]], ids=" ".join)
def test_renew_leaves_out_no_server_that_a_spec_names(moved):
    succeeds("init", "m.vol", A, B)
    os.mkdir("away")
    for name in moved:
        shutil.move(name, "away")
    before = snapshot()
    done = command("renew", "m.authority")

    assert (done.returncode, snapshot()) == (1, before)
    assert "copy the server's .tls directory here" in done.stderr
    shutil.move("away/m.b.tls", ".")
    assert succeeds("renew", "m.authority").count("scp -rp") == 2


@pytest.mark.parametrize(
    ("words", "status"),
    [("away/m.authority", 1), ("m.vol", 1), ("m.authority --shrink a", 2), ("m.authority --add d", 2)],
)
def test_renew_refuses_unusable_arguments(words, status):
    succeeds("init", "m.vol", A, B)
    shutil.copytree("m.authority", "away/m.authority")
    before = snapshot()
    assert (command("renew", *words.split()).returncode, snapshot()) == (status, before)


def test_added_server_is_trusted_by_the_clients_and_overwrites_nothing():
    succeeds("init", "m.vol", A, B)
    before = snapshot()
    output = succeeds("renew", "m.authority", "--add", "a.example.invalid:/srv/data")

    (server,), (client,) = endpoints("m.a-new.vol"), endpoints("m.a-new.for-clients.txt")
    assert handshake(server.ssl_own_cert, client.ssl_own_cert, "a.example.invalid")
    assert client.password == server.auth_password["volgraph"]
    assert client.password not in output
    assert before.items() <= snapshot().items()
