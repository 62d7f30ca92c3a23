"""The manual's recipes for NFS-Ganesha and Samba, on a mounted mirror and with real clients."""

import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.docs import code_blocks
from tests.support.gluster.mounts import RECOMMENDED, TIMEOUT_SECONDS, mounted
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("on_tmpfs")

RECIPES = dict(code_blocks("docs/reference/commands/mount.md"))
TREE = {f"wide/file-{number}": b"x" * (number % 3) for number in range(400)} | {"d/e/large": bytes(range(256)) * 999}
SIZES = {path: len(data) for path, data in TREE.items()}

UNSHARE = ("unshare", "--net", "--mount", "--propagation=private", "--pid", "--mount-proc", "--kill-child")
ISOLATE = """
ip link set lo up
for directory in /run /mnt /var/lib /var/log /var/cache; do mount -n -t tmpfs -o mode=755 tmpfs $directory; done
mkdir -p /mnt/photos /run/ganesha /run/samba /var/lib/nfs/ganesha /var/lib/samba/private /var/log/samba
mount -n --bind "$1" /mnt/photos
# This namespace's copies of other tests' mounts would keep their file systems busy.
findmnt -rno TARGET -t fuse.volgraph,fuse.glusterfs,ext4,xfs,btrfs | grep "^$2/.*/.*/" | xargs -r umount -ncl || true
"""


@pytest.fixture(scope="module")
def mount(tmp_path_factory):
    with mounted(tmp_path_factory.mktemp("file-servers"), "--allow-other", spec=RECOMMENDED) as running:
        for name, data in TREE.items():
            path = running.path / "tree" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
        running.path.chmod(0o777)
        yield running


def require(*programs):
    for program in ("unshare", "nsenter", "ip", *programs):
        if not shutil.which(program):
            pytest.skip(f"NOT RUN: {program}")
    if subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        pytest.skip("NOT RUN: namespaces, for a file server")


@contextmanager
def server(mount, script, port):
    """Run a server that has only loopback and none of the host's state. Yield a function that runs a client there."""
    process = subprocess.Popen([*UNSHARE, "sh", "-ec", ISOLATE + script, "sh", mount.path, tempfile.gettempdir()])

    def is_listening():
        assert process.poll() is None, "the server has exited"
        is_isolated = os.readlink(f"/proc/{process.pid}/ns/net") != os.readlink("/proc/self/ns/net")
        return is_isolated and any(f":{port:04X} " in each.read_text() for each in sockets.glob("tcp*"))

    def client(*words):
        command = ["nsenter", f"--target={process.pid}", "--net", "--mount", *words]
        done = subprocess.run(command, capture_output=True, timeout=TIMEOUT_SECONDS)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    try:
        sockets = Path(f"/proc/{process.pid}/net")
        wait_until(is_listening, "the server to listen")
        yield client
    finally:
        process.kill()
        process.wait()


def url(path):
    return f"nfs://127.0.0.1/photos/{path}?version=4"


def test_nfs_client_reads_tree_and_writes_all_replicas(mount, tmp_path):
    require("ganesha.nfsd", "nfs-ls")
    (tmp_path / "conf").write_text(RECIPES["text"] + "NFSV4 { Graceless = true; }\n")
    (tmp_path / "new").write_text("over NFS")
    with server(mount, f"ganesha.nfsd -F -L STDERR -f {tmp_path}/conf", 2049) as client:
        rows = [line.split() for line in client("nfs-ls", "-R", url("tree")).decode().splitlines()]
        files = [(row[-1], int(row[-2])) for row in rows if row[0].startswith("-")]
        assert sorted(files) == sorted(SIZES.items())
        assert client("nfs-cat", url("tree/d/e/large")) == TREE["d/e/large"]
        client("nfs-cp", tmp_path / "new", url("nfs"))
    assert [(mount.workdir / brick / "nfs").read_text() for brick in "abc"] == ["over NFS"] * 3


def test_smb_client_reads_tree_and_writes_all_replicas(mount, tmp_path):
    require("smbd", "smbpasswd", "smbclient")
    (tmp_path / "conf").write_text(RECIPES["ini"])
    (tmp_path / "new").write_text("over SMB")
    script = f"""
    printf 'secret\\nsecret\\n' | smbpasswd -c {tmp_path}/conf -s -a nobody
    smbd --foreground --debug-stdout -s {tmp_path}/conf </dev/null
    """
    with server(mount, script, 445) as client:
        commands = f"lcd {tmp_path}; put new smb; recurse; prompt; mget tree"
        client("smbclient", "//127.0.0.1/photos", "-s", tmp_path / "conf", "-U", "nobody%secret", "-c", commands)
    tree = tmp_path / "tree"
    assert {str(path.relative_to(tree)): path.read_bytes() for path in tree.rglob("*") if path.is_file()} == TREE
    assert [(mount.workdir / brick / "smb").read_text() for brick in "abc"] == ["over SMB"] * 3
