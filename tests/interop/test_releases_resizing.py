"""Adding and removing a replica of a strict mirror beside the servers and clients of earlier releases."""

import errno
from contextlib import ExitStack

import anyio
import pytest

import volgraph
from tests.support.cluster.mode_specs import mirror_volume
from tests.support.gluster.volfiles import client_volume
from volgraph.translators.cluster.afr.strict import reconfigure

KEEP_OPEN = """
import sys, time, volgraph
with volgraph.open_sync(sys.argv[1]) as vol:
    print(vol.read_text("/file"), flush=True)
    time.sleep(600)
"""


@pytest.mark.parametrize("version", [pytest.param("0.3.0", marks=pytest.mark.nightly), "0.4.0"])
def test_old_client_blocks_a_change_and_can_use_its_result(releases, version, tmp_path, monkeypatch):
    def spec(names):
        path = tmp_path / f"{names}-client.vol"
        clients = "".join(client_volume(name, servers[name].port, "brick") for name in names)
        path.write_text(clients + mirror_volume(True, names))
        return path

    async def change(command, name):
        async with volgraph.open(spec("abcd")) as vol:
            return await (vol.heal(accept=name) if command == "accept" else vol.admin.forget(name))

    def is_refused(names, *arguments):
        with release.running(KEEP_OPEN, spec(names)) as client, monkeypatch.context() as patch:
            assert client.first_line() == "data"
            patch.setattr(reconfigure, "CLIENTS_SECONDS", 0.5)
            with pytest.raises(OSError, match="has not acknowledged") as raised:
                anyio.run(change, *arguments)
        return raised.value.errno == errno.EBUSY

    release = releases(version)
    with ExitStack() as stack:
        servers = {name: stack.enter_context(release.serve_brick(tmp_path / name)) for name in "abcd"}
        with volgraph.open_sync(spec("abc")) as vol:
            vol.write_text("/file", "data")
        assert is_refused("abc", "accept", "d")
        assert "omits a replica" in release.command("status", spec("abcd"), status=1)
        assert anyio.run(change, "accept", "d").clean
        servers["a"].process.stop()
        assert is_refused("abcd", "forget", "a")
        anyio.run(change, "forget", "a")
        assert release.command("cat", f"{spec('bcd')}:/file") == "data"
        assert release.command("status", spec("bcd")).startswith("healthy")
