"""Of several successive commands, only the first waits the full timeout for a hung server."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import HANG_SECONDS
from volgraph.graph import Graph
from volgraph.translators import Client
from volgraph.translators.protocol.client.handshake import NOTED_SECONDS, is_silent, note_silence

FAR = """volume far
  type protocol/client
  option remote-host 127.0.0.1
  option remote-port {port}
  option remote-subvolume brick
  option ping-timeout 600
end-volume
"""


@pytest.mark.anyio
async def test_silent_server_marker_shortens_next_wait_until_it_expires(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as stopped:
        port = stopped.getsockname()[1]
        far = Client("far", remote_host="127.0.0.1", remote_port=port, remote_subvolume="brick", ping_timeout=0.2)
        async with Graph(far) as graph:
            await graph.heard_from_top(10)
            (tmp_path / "far.vol").write_text(FAR.format(port=port))
            command = [sys.executable, "-m", "volgraph", "ls", "--wait", "600", str(tmp_path / "far.vol")]
            done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)

            assert "run on 127.0.0.1: volgraph serve SPEC" in done.stderr
            assert is_silent(far)
            (marker,) = Path(f"/tmp/volgraph-{os.geteuid()}").glob(f"127.0.0.1:{port}.silent")
            os.utime(marker, (0, marker.stat().st_mtime - NOTED_SECONDS))
            assert not is_silent(far)
            note_silence(far, silent=False)
            assert not marker.exists()
