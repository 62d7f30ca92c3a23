"""Earlier releases beside the marks by which a brick bounds its recovery after a power loss."""

import signal
from contextlib import ExitStack

import pytest

import volgraph
from tests.support.cluster.marks import lose_power_on_disk
from tests.support.cluster.mode_specs import mirror_volume
from tests.support.gluster.volfiles import client_volume
from tests.support.releases.checkouts import CURRENT
from volgraph.graph.status import Code

pytestmark = pytest.mark.nightly
WRITE = """
import sys, volgraph
with volgraph.open_sync(sys.argv[1]) as vol:
    vol.write_bytes("/file", b"new")
"""


def serve(stack, directory, server_of_c=CURRENT):
    """Return the server of c, and the path of a client's spec."""
    checkouts = {"a": CURRENT, "b": CURRENT, "c": server_of_c}
    servers = {name: stack.enter_context(each.serve_brick(directory / name)) for name, each in checkouts.items()}
    clients = "".join(client_volume(name, server.port, "brick") for name, server in servers.items())
    (spec := directory / "client.vol").write_text(clients + mirror_volume(True, options={"self-heal-daemon": "off"}))
    return servers["c"].process, spec


def lose_write_on_c(directory, server, client):
    """Have this server of c lose a write of this client, to a file that has no mark."""
    with ExitStack() as stack, volgraph.open_sync(serve(stack, directory)[1]) as vol:
        vol.write_bytes("/file", b"old")
    with ExitStack() as stack:
        process, spec = serve(stack, directory, server)
        client.python(WRITE, spec)
        process.stop(signal.SIGKILL)
    lose_power_on_disk(directory / "c")
    (directory / "c/file").write_bytes(b"old")


def findings_after(vol, **options):
    vol.heal(**options)
    health = vol.health()
    assert health.verdict == "healthy"
    return {finding.code for finding in health.findings}


@pytest.mark.parametrize("version", ["0.4.0", "0.5.0"])
def test_released_server_voids_the_marks(releases, version, tmp_path):
    lose_write_on_c(tmp_path, releases(version), CURRENT)

    with ExitStack() as stack, volgraph.open_sync(serve(stack, tmp_path)[1]) as vol:
        assert Code.UNSCRUBBED not in findings_after(vol)
    assert (tmp_path / "c/file").read_bytes() == b"new"


def test_released_server_recovers_a_marked_brick_and_is_scrubbed(releases, tmp_path):
    lose_write_on_c(tmp_path, CURRENT, CURRENT)

    with ExitStack() as stack, volgraph.open_sync(serve(stack, tmp_path, releases("0.5.0"))[1]) as vol:
        assert Code.UNSCRUBBED not in findings_after(vol, verify=True)
    assert (tmp_path / "c/file").read_bytes() == b"new"


def test_released_client_is_marked_for_and_heals_the_marked_copies(releases, tmp_path):
    lose_write_on_c(tmp_path, CURRENT, release := releases("0.5.0"))

    with ExitStack() as stack:
        _, spec = serve(stack, tmp_path)
        release.command("heal", spec)
        assert (tmp_path / "c/file").read_bytes() == b"new"
        with volgraph.open_sync(spec) as vol:
            assert Code.UNSCRUBBED not in findings_after(vol, verify=True)
