"""A real 0.6.0 and this release refuse each other: on the wire, at the local sockets, and at a strict brick."""

import os

import pytest

from tests.support.gluster.volfiles import volume
from tests.support.releases.checkouts import COMMAND, CURRENT

HOLD = """
import signal, sys, volgraph
with volgraph.open_sync(sys.argv[1]) as vol:
    vol.listdir("/")
    print("open", flush=True)
    signal.pause()
"""


@pytest.fixture
def old(releases):
    return releases("0.6.0")


def failure(checkout, *arguments):
    """Run a command that must fail without a traceback, and return its output."""
    with checkout.running(COMMAND, *arguments) as process:
        output = process.result(status=1) + process.stderr.read_text()
    assert "Traceback" not in output
    return output


@pytest.mark.parametrize("outdated", ["the client", "the server"])
def test_wire_refuses_the_other_release(old, tmp_path, outdated):
    client, server = (old, CURRENT) if outdated == "the client" else (CURRENT, old)
    (source := tmp_path / "f").write_text("data")
    with server.serve_brick(tmp_path / "brick") as served:
        options = {"remote-host": "127.0.0.1", "remote-port": served.port, "remote-subvolume": "brick"}
        (spec := tmp_path / "client.vol").write_text(volume("client", "protocol/client", options))

        assert f"upgrade volgraph for {outdated}" in failure(client, "cp", source, f"{spec}:/f")
        assert f"upgrade volgraph for {outdated}" in failure(client, "status", spec)

    assert not (tmp_path / "brick/f").exists()


@pytest.mark.parametrize("outdated", ["the client", "the owner of the bricks"])
def test_control_socket_refuses_the_other_release(old, tmp_path, outdated):
    client, owner = (old, CURRENT) if outdated == "the client" else (CURRENT, old)
    old.command("init", "--recommended", spec := tmp_path / "m.vol", *(tmp_path / name for name in "abc"))
    with owner.running(HOLD, spec) as process:
        process.first_line()

        assert f"upgrade volgraph for {outdated}" in failure(client, "mkdir", f"{spec}:/d")
        assert f"upgrade volgraph for {outdated}" in failure(client, "heal", spec)

    assert not (tmp_path / "a/d").exists()


def test_reload_of_an_old_process_asks_for_its_restart(old, tmp_path):
    with old.serve_brick(tmp_path / "brick"):
        assert "upgrade volgraph for pid " in failure(CURRENT, "reload", tmp_path / "brick.vol")


def test_old_command_reloads_nothing(old, tmp_path):
    with CURRENT.serve_brick(tmp_path / "brick") as served:
        failure(old, "reload", tmp_path / "brick.vol")

        assert "is unchanged" not in served.process.stderr.read_text()


def test_strict_brick_refuses_an_old_healer_that_would_spread_bit_rot(old, tmp_path):
    a, b, c = (tmp_path / name for name in "abc")
    (source := tmp_path / "f").write_text("good")
    old.command("init", "--recommended", spec := tmp_path / "m.vol", a, b, c)
    CURRENT.command("ls", spec)
    c.rename(tmp_path / "offline")
    CURRENT.command("cp", source, f"{spec}:/f")
    (tmp_path / "offline").rename(c)
    before = (a / "f").stat()
    (a / "f").write_text("rood")
    os.utime(a / "f", ns=(before.st_atime_ns, before.st_mtime_ns))

    assert "upgrade volgraph" in failure(old, "heal", spec)
    assert (b / "f").read_text() == "good"
    assert not (c / "f").exists()
