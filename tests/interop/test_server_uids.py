"""Three servers that run as different users are restarted in turn, and the volume heals after each outage."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command
from tests.support.gluster.mounts import VOLGRAPH
from tests.support.gluster.real_gluster import free_port

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="NOT RUN: servers with different uids (needs root)")

READS_CHECKOUT = ("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")
"""The checkout and Python may be in a directory that only root can enter."""
GROUP = 4200


def user(uid):
    return ("setpriv", f"--reuid={uid}", f"--regid={uid}", f"--groups={GROUP}", *READS_CHECKOUT)


USERS = {"a": user(4100), "b": user(4101), "c": user(4102)}
MIXED = {"a": user(4100), "b": (), "c": ("setpriv", "--bounding-set=-chown")}


class Servers:
    def __init__(self):
        self.running = {}

    def start(self, prefixes):
        for name, prefix in prefixes.items():
            words = [*prefix, *VOLGRAPH, "serve", f"data.{name}.vol"]
            self.running[name] = subprocess.Popen(words, stdout=subprocess.PIPE, env={**os.environ, "HOME": "/"})
        for name in prefixes:
            assert self.running[name].stdout.readline()

    def stop(self, name):
        with self.running.pop(name) as server:
            server.terminate()


@pytest.fixture
def servers(public_path, monkeypatch):
    monkeypatch.chdir(public_path)
    servers = Servers()
    yield servers
    for name in list(servers.running):
        servers.stop(name)


def succeeds(*words):
    done = command(*words)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("flags", "prefixes"),
    [
        pytest.param(["--recommended"], USERS, id="recommended"),
        pytest.param(["--glusterfs-rules"], USERS, id="blame", marks=pytest.mark.nightly),
        pytest.param(["--recommended"], MIXED, id="recommended-mixed", marks=pytest.mark.nightly),
        pytest.param(["--glusterfs-rules"], MIXED, id="blame-mixed", marks=pytest.mark.nightly),
    ],
)
def test_rolling_restart_of_servers_with_different_uids(servers, flags, prefixes):
    """Root owns the directory of c, as it does a Kubernetes volume with `fsGroup`. The others have data."""
    members = [f"127.0.0.1:{free_port()}:{os.path.abspath(name)}" for name in "abc"]
    succeeds("init", *flags, "data.vol", *members)
    for name, owner, mode in (("a", (4100, 4100), 0o755), ("b", (4101, 4101), 0o755), ("c", (0, GROUP), 0o2775)):
        shutil.rmtree(name)  # as on another host, the server's user formats its brick
        os.mkdir(name)
        os.chown(name, *owner)
        os.chmod(name, mode)
        words = [*prefixes[name], *VOLGRAPH, "init", "--new-disk", f"data.{name}.vol"]
        subprocess.run(words, check=True, env={**os.environ, "HOME": "/"})
    for name, uid in (("a", 4100), ("b", 4101)):
        for path in (f"{name}/private", f"{name}/private/from-{name}"):
            os.mkdir(path, 0o700)
            os.chown(path, uid, uid)
    servers.start(prefixes)
    succeeds("init", "--resume", "--merge", "data.vol")

    for name in "abc":
        servers.stop(name)
        with volgraph.open_sync("data.vol") as vol:
            vol.mkdir(f"/without-{name}")
            vol.write_text(f"/without-{name}/f", name)
            vol.chmod(f"/without-{name}/f", 0o440)
            vol.symlink("f", f"/without-{name}/link")
            with vol.open("/log", "ab") as log:
                log.write(name.encode())
        servers.start({name: prefixes[name]})
        succeeds("heal", "--until-healthy", "60", "data.vol")

    succeeds("scrub", "data.vol")
    succeeds("status", "--check", "data.vol")
    for brick in map(Path, "abc"):
        links = sorted(brick.glob("without-*/link"))
        assert [(link.read_text(), link.stat().st_mode & 0o7777) for link in links] == [(each, 0o440) for each in "abc"]
        assert sorted(os.listdir(brick / "private")) == ["from-a", "from-b"]
        assert (brick / "log").read_text() == "abc"
    if prefixes is USERS:
        assert [os.stat(f"{name}/without-{name}/f").st_uid for name in "abc"] == [4100, 4101, 4102]
