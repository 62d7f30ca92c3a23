"""A coroutine that has changed a directory may call the blocking API, or pandas, for the same directory."""

import fsspec
import pytest

import volgraph
from tests.support.gluster.our_server import our_server
from tests.support.gluster.volfiles import volume
from tests.support.waiting import HANG_SECONDS


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_blocking_call_from_coroutine_does_not_deadlock_on_eager_lock(tmp_path):
    with our_server(tmp_path) as server:
        far = {"remote-host": "127.0.0.1", "remote-port": server.port, "remote-subvolume": "brick"}
        spec = tmp_path / "mirror.vol"
        spec.write_text(volume("far", "protocol/client", far) + volume("mirror", "cluster/afr", {}, "far"))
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
