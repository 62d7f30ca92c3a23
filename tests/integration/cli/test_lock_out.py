"""The guide's steps that lock a host out, on TLS servers from `init --deploy`. Only ssh and systemd are stubs."""

import re
import secrets
import shlex
import shutil
import socket
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import VOLGRAPH, command, shell_environment
from tests.support.docs import code_blocks
from tests.support.init import fill, succeeds
from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.graph import State

GUIDE = "docs/reference/deployments.md"
HOSTS = {f"srv{number}": f"127.0.0.{number}" for number in (1, 2, 3, 4)}
REMAINING = ("srv2", "srv3", "srv4")
STUBS = {
    "ssh": 'export DESTDIR="$HOSTS/${1#root@}"; mkdir -p "$DESTDIR"; shift; sh -c "$*"',
    "systemctl": 'case $1 in reload) case $2 in *-serve-*) : >"$DESTDIR/reload";; esac;; esac',
    "volgraph": f'case $1 in stat) exec {shlex.join(VOLGRAPH)} "$@";; esac',  # which formats a brick
    "systemd-escape": "echo disk.mount",
    "chattr": 'chmod 700 "$(pwd)"',
    "sudo": '"$@"',
    "sync": "",
}


@pytest.fixture(autouse=True)
def workdir(tmp_path, monkeypatch):
    if shutil.which("openssl") is None:
        pytest.skip("NOT RUN: openssl")
    monkeypatch.chdir(tmp_path)
    fill("bin", {name: f"#!/bin/sh\n{text}\n" for name, text in STUBS.items()})
    for stub in Path("bin").iterdir():
        stub.chmod(0o700)


def member(name):
    with socket.create_server((HOSTS[name], 0)) as probe:
        return f"{HOSTS[name]}:{probe.getsockname()[1]}:{Path(name).absolute()}"


def source(name):
    return Path(f"cluster/servers/{HOSTS[name]}/data.{name}.vol")


def installed(name):
    return Path(f"hosts/{HOSTS[name]}/etc/volgraph/data/data.{name}.vol").absolute()


def run(script):
    """Run commands with the guide's host names, and reload the servers for which they call systemctl."""
    environment = shell_environment() | {"HOSTS": str(Path("hosts").absolute()), "SSL_CERT_FILE": "/dev/null"}
    environment |= {"PATH": f"{Path('bin').absolute()}:{environment['PATH']}", "VOLGRAPH": ""}
    script = re.sub(r"srv\d", lambda found: HOSTS[found[0]], script)
    subprocess.run(["sh", "-ec", script], env=environment, stdin=subprocess.DEVNULL, check=True, timeout=HANG_SECONDS)


def reload_servers():
    for name in REMAINING:
        Path(f"hosts/{HOSTS[name]}/reload").unlink()
        succeeds("reload", str(installed(name)))


@contextmanager
def serving():
    with ExitStack() as stack:
        servers = []
        for name in REMAINING:
            line = [*VOLGRAPH, "serve", installed(name)]
            servers.append(stack.enter_context(subprocess.Popen(line, env=shell_environment(), stdout=subprocess.PIPE)))
            stack.callback(servers[-1].terminate)
        assert all(server.stdout.readline().startswith(b"serving") for server in servers)
        yield


def apply(diff, path, **words):
    """Apply a diff where it first matches, with these words replaced."""
    diff = re.sub("|".join(words), lambda found: words[found[0]], diff)
    old, new = ("".join(f"{line[1:]}\n" for line in diff.splitlines() if line[0] != other) for other in "+-")
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new, 1))


def assert_denied(spec):
    for name in REMAINING:
        done = command("ls", "--top", name, f"{spec}:/")
        assert (done.returncode, done.stdout) == (1, "")
        assert "Authentication failed" in done.stderr


def test_removed_host_has_access_until_the_steps_end_it_for_good():
    blocks = [text for _, text in code_blocks(GUIDE)]
    start = next(index for index, text in enumerate(blocks) if "auth.login" in text)
    add, install_servers, switch, install_all, remove, install_again = blocks[start : start + 6]
    succeeds("init", "--deploy", "cluster", "data.vol", *map(member, HOSTS), "--mount", str(Path("mnt").absolute()))
    shutil.copytree("cluster/servers/127.0.0.1", "kept")  # the removed host's files, with four replicas
    warning = command("renew", "cluster", "--shrink", "srv1").stderr
    assert HOSTS["srv1"] in warning
    heading = warning.split('"')[1]
    assert f"## {heading}\n" in (ROOT / GUIDE).read_text()
    shutil.copy("cluster/client/data.vol", "kept/data.vol")
    old = {name: volgraph.load("kept/data.vol").volumes[name].option_map["password"] for name in REMAINING}
    words = {name: {"srv2": name, "OLD": old[name], "NEW": secrets.token_hex(16)} for name in REMAINING}
    run(f"{install_servers}\nsh cluster/client/install.sh root@app")
    spec = "hosts/app/etc/volgraph/data/data.vol"

    with (
        serving(),
        volgraph.open_sync(spec, wait=HANG_SECONDS, reloadable=True) as app,
        volgraph.open_sync("kept/data.vol", wait=HANG_SECONDS) as removed,
    ):
        removed.write_bytes("/before", b"still has access")
        for name in REMAINING:
            apply(add, source(name), **words[name])
        run(install_servers)
        reload_servers()
        with app.open("/log", "wb") as log:
            log.write(b"one ")
            for name in REMAINING:
                apply(switch, Path("cluster/client/data.vol"), **words[name])
            run(install_all)
            reload_servers()
            app.reconfigure(spec)
            log.write(b"two ")
            for name in REMAINING:
                apply(remove, source(name), **words[name])
            run(install_again)
            reload_servers()
            log.write(b"three")

        wait_until(lambda: all(removed.graph.node(name).state is State.DOWN for name in REMAINING))
        assert_denied("kept/data.vol")
        succeeds("status", "--wait", "60", spec)
        succeeds("renew", "cluster")
        run(install_all)
        reload_servers()
        assert_denied("kept/data.vol")
        assert app.read_bytes("/log") == b"one two three"

    succeeds("renew", "cluster", "--grow", member("srv1"))
    files = [path for top in ("cluster/client", "cluster/servers") for path in Path(top).rglob("*") if path.is_file()]
    assert not [path for path in files for password in old.values() if password in path.read_text()]


def test_server_whose_login_was_replaced_can_become_a_replica():
    succeeds("init", "--deploy", "cluster", "data.vol", *map(member, REMAINING))
    succeeds("renew", "cluster", "--add", added := member("srv1"))
    (spec,) = Path("cluster/servers/127.0.0.1").glob("data.*.vol")
    spec.write_text(spec.read_text().replace("allow volgraph", "allow second").replace(".volgraph.", ".second."))
    succeeds("renew", "cluster", "--grow", added)

    assert Path("cluster/client/data.vol").read_text().count("username second") == 1
