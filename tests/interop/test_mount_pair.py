"""A mount of two server processes fails over by itself, with the volfiles that GlusterFS had in 2007."""

import errno
import fcntl
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.commands import command
from tests.support.gluster.mounts import mounted, python
from tests.support.scenarios.serving import ServerProcess
from tests.support.waiting import HANG_SECONDS, wait_until

pytestmark = pytest.mark.usefixtures("on_tmpfs")

SERVER = """\
volume brick
  type storage/posix
  option directory {directory}
end-volume

volume server
  type protocol/server
  option transport-type tcp/server
  option bind-address 127.0.0.1
  option listen-port {{port}}
  option auth.ip.brick.allow 127.0.0.1
  subvolumes brick
end-volume
"""
REPLICA = """\
volume {name}
  type protocol/client
  option transport-type tcp/client
  option remote-host 127.0.0.1
  option remote-port {port}
  option remote-subvolume brick
end-volume
"""
MIRROR = """\
volume afr
  type cluster/afr
  subvolumes a b
  option replicate *:2
end-volume
"""
SIZE = 32 << 20
TRY_LOCK = """
import fcntl, sys
try:
    fcntl.lockf(open(sys.argv[1], "r+"), fcntl.LOCK_EX | fcntl.LOCK_NB)
    print(0)
except OSError as error:
    print(error.errno)
"""


@pytest.fixture
def servers(tmp_path):
    for name in ("a", "b", "one", "two"):
        (tmp_path / name).mkdir()
    a, b = (ServerProcess(tmp_path, name, SERVER.format(directory=tmp_path / name)) for name in "ab")
    with a, b:
        yield {"a": a, "b": b}


def errno_of_lock(mount):
    return int(python(TRY_LOCK, mount.path / "large").stdout)


@pytest.mark.parametrize("victim", "ab")
def test_large_write_and_its_lock_survive_a_killed_server(servers, victim, tmp_path):
    spec = "".join(REPLICA.format(name=name, port=server.port) for name, server in servers.items()) + MIRROR
    data, partial = random.Random(0).randbytes(SIZE), tmp_path / victim / "large"
    with ThreadPoolExecutor(1) as thread, mounted(tmp_path / "one", spec=spec) as mount:
        with open(mount.path / "large", "wb", buffering=0) as file:
            fcntl.lockf(file, fcntl.LOCK_EX)
            writing = thread.submit(file.write, data)
            wait_until(lambda: partial.stat().st_size, "the write to begin")
            servers[victim].kill()
            assert partial.stat().st_size < SIZE

            assert writing.result() == SIZE
            with mounted(tmp_path / "two", spec=spec) as other:
                is_intact = (other.path / "large").read_bytes() == data  # a diff would take minutes
                assert is_intact
                assert errno_of_lock(other) == errno.EAGAIN
                file.write(b"end")  # a lost lock would fail this
                fcntl.lockf(file, fcntl.LOCK_UN)
                assert errno_of_lock(other) == 0

        servers[victim].start()
        command("heal", "--until-healthy", str(HANG_SECONDS), str(mount.spec)).check_returncode()
    assert [(tmp_path / name / "large").read_bytes() == data + b"end" for name in "ab"] == [True, True]
