"""A coroutine that has changed a directory may call the blocking API, or pandas, for the same directory."""

import fsspec
import pytest

import volgraph
from tests.support.gluster.volfiles import volume
from tests.support.mirror_kinds import on_both_kinds
from tests.support.waiting import HANG_SECONDS
from volgraph.translators import Memory, Server


@on_both_kinds
@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_blocking_call_from_coroutine_does_not_deadlock_on_eager_lock(tmp_path, mirror_kind):
    names = mirror_kind.replicas
    access = dict.fromkeys(names, "127.0.0.1")
    server = Server("server", [Memory(name) for name in names], listen_port=0, bind_address="127.0.0.1", auth=access)
    with volgraph.open_sync(server):
        address = {"remote-host": f"127.0.0.1:{server.port}"}
        clients = "".join(volume(name, "protocol/client", address | {"remote-subvolume": name}) for name in names)
        spec = tmp_path / "mirror.vol"
        spec.write_text(clients + volume("mirror", "cluster/afr", mirror_kind.options(over_servers=True), *names))
        fs = fsspec.filesystem("volgraph", spec=str(spec), skip_instance_cache=True)
        try:
            async with volgraph.open(spec) as vol:
                await vol.mkdir("/d")
                await vol.write_bytes("/d/first", b"")
                fs.pipe_file("/d/second", b"", timeout=HANG_SECONDS)
                await vol.write_bytes("/d/third", b"")
                assert sorted(await vol.listdir("/d")) == ["first", "second", "third"]
        finally:
            fs.close()
