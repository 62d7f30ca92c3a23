"""The last release as the relay, the leaves or the client of a strict tree."""

from contextlib import ExitStack, contextmanager

import pytest

import volgraph
from tests.support.cluster.mode_specs import mirror_volume
from tests.support.gluster.volfiles import client_volume, volume
from tests.support.releases.checkouts import CURRENT
from volgraph.testing import payload

DATA = payload(1 << 16, 1)
APPEND = """
import sys, volgraph
with volgraph.open_sync(sys.argv[1]) as vol, vol.open("/file", "ab") as file:
    file.write(b"+" * 4096)
"""


@contextmanager
def strict_tree(directory, relay, leaves):
    """Yield the spec of a strict mirror whose three leaves are behind one relay."""
    with ExitStack() as stack:
        ports = {name: stack.enter_context(leaves.serve_brick(directory / name)).port for name in "abc"}
        options = {"bind-address": "127.0.0.1", "listen-port": 0}
        options |= {f"auth.addr.{name}.allow": "127.0.0.1" for name in ports}
        exported = "".join(client_volume(name, port, "brick") for name, port in ports.items())
        (directory / "site.vol").write_text(exported + volume("server", "protocol/server", options, *ports))
        site = stack.enter_context(relay.serve(directory / "site.vol"))
        yield "".join(client_volume(name, site.port, name) for name in ports) + mirror_volume(True)


def test_released_client_works_through_a_relay(releases, tmp_path):
    with strict_tree(tmp_path, CURRENT, CURRENT) as spec, volgraph.open_sync(spec) as vol:
        vol.write_bytes("/file", DATA)
        (tmp_path / "client.vol").write_text(spec)
        releases("0.4.0").python(APPEND, tmp_path / "client.vol")
        assert vol.read_bytes("/file") == DATA + b"+" * 4096
        assert vol.health().verdict == "healthy"
    assert {(tmp_path / name / "file").read_bytes() for name in "abc"} == {DATA + b"+" * 4096}


@pytest.mark.parametrize("old", ["relay", "leaves"])
def test_tree_works_with_a_released_server_that_knows_relays(releases, tmp_path, old):
    checkouts = {"relay": CURRENT, "leaves": CURRENT, old: releases("0.5.0")}
    with strict_tree(tmp_path, **checkouts) as spec, volgraph.open_sync(spec) as vol:
        vol.write_bytes("/file", DATA)
        (tmp_path / "client.vol").write_text(spec)
        releases("0.5.0").python(APPEND, tmp_path / "client.vol")
        assert vol.health().verdict == "healthy"
    assert {(tmp_path / name / "file").read_bytes() for name in "abc"} == {DATA + b"+" * 4096}


@pytest.mark.parametrize("old", ["relay", "leaves"])
def test_tree_with_a_released_server_is_refused(releases, tmp_path, old):
    checkouts = {"relay": CURRENT, "leaves": CURRENT, old: releases("0.4.0")}
    with strict_tree(tmp_path, **checkouts) as spec:
        with pytest.raises(OSError, match="strict-writes"), volgraph.open_sync(spec):
            pass
        with volgraph.open_sync(spec.replace("strict-writes on", "strict-writes off")) as vol:
            vol.write_bytes("/file", DATA)
    assert {(tmp_path / name / "file").read_bytes() for name in "abc"} == {DATA}
