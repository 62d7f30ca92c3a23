"""`status` changes nothing on any brick, and reaches the verdict that a normal start would."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.commands import command
from tests.support.mirrors import recommended_lines
from tests.support.reloading import service
from tests.support.status import findings, health_of, status
from tests.support.waiting import HANG_SECONDS
from volgraph import Graph, Health
from volgraph.admin import without_self_heal
from volgraph.admin.dry_run import as_dry_run
from volgraph.opening import entered, graph_of
from volgraph.sharing.remote_admin import RemoteAdmin
from volgraph.sharing.successor import Successor
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory, Server

LAYOUTS = {
    "mirror": {"top": ("afr", "a b")},
    "recommended": {"top": ("afr", "a b c", *recommended_lines())},
    "tiered": {"pair": ("afr", "a c"), "top": ("afr", "pair b")},
    "pool": {"top": ("unify", "a b", "namespace c")},
    "pool of mirrors": {"one": ("afr", "a b"), "names": ("afr", "c d"), "top": ("unify", "one", "namespace names")},
}


def cluster(name, kind, children, *options):
    lines = "".join(f"option {each}\n" for each in options)
    return f"volume {name}\ntype cluster/{kind}\n{lines}subvolumes {children}\nend-volume\n"


def brick(name, metadata="auto"):
    Path("disks", name).mkdir(parents=True)
    return f"volume {name}\ntype storage/posix\noption directory disks/{name}\noption metadata {metadata}\nend-volume\n"


def write_spec(layout, metadata):
    clusters = "".join(cluster(name, *rest) for name, rest in LAYOUTS[layout].items())
    Path("m.vol").write_text("".join(brick(name, metadata) for name in "abcd" if name in clusters.split()) + clusters)


def image():
    """Return the contents, xattrs and change times of everything on the disks."""
    found = {}
    for path in Path("disks").rglob("*"):
        st = path.lstat()
        xattrs = {
            key: os.getxattr(path, key, follow_symlinks=False) for key in os.listxattr(path, follow_symlinks=False)
        }
        found[path] = st.st_ctime_ns, st.st_mtime_ns, xattrs, path.is_file() and path.read_bytes()
    return found


def use():
    assert command("mkdir", "-p", "m.vol:/d/e").returncode == 0


def never_used():
    pass


def never_used_with_files():
    Path("disks/a/letter").write_text("text")


def never_used_and_missing():
    Path("disks/b").rmdir()


def stale():
    use()
    os.rename("disks/b", "b")
    command("cp", "m.vol", "m.vol:/d/new")
    os.rename("b", "disks/b")


def replaced():
    use()
    shutil.rmtree("disks/b")
    os.mkdir("disks/b")


def copied():
    stale()
    os.rename("disks", "old")
    subprocess.run(["cp", "-a", "old", "disks"], check=True)


def killed():
    code = (
        "import os, volgraph; vol = volgraph.connect_sync('m.vol');"
        "one, two = vol.open('/1', 'wb'), vol.open('/2', 'wb');"
        "one.write(bytes(1 << 21)); vol.unlink('/2'); os.kill(os.getpid(), 9)"
    )
    assert subprocess.run([sys.executable, "-c", code]).returncode == -signal.SIGKILL


def power_loss():
    killed()
    for record in Path("disks").glob("*/.glusterfs/volgraph.owner"):
        record.write_text(record.read_text().replace("\nboot ", "\nboot earlier-"))


async def after_normal_start():
    async with entered(without_self_heal(graph_of("m.vol")), HANG_SECONDS, brief=True) as graph:
        return await health_of(graph)


SITUATIONS = [never_used, never_used_with_files, never_used_and_missing, use, stale, replaced, copied]
CASES = [(layout, each) for layout in LAYOUTS for each in SITUATIONS]
CASES += [(layout, each) for layout in ("mirror", "recommended") for each in (killed, power_loss)]
CASES.remove(("pool of mirrors", never_used_with_files))  # a normal start lists the root, which records what b lacks


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("layout", "situation", "metadata"),
    [(*case, "sidecar" if case[0] == "mirror" else "auto") for case in CASES],
)
def test_status_changes_nothing_and_matches_findings_of_normal_start(layout, situation, metadata, caplog):
    write_spec(layout, metadata)
    situation()
    before = image()
    caplog.clear()
    dry = status("m.vol")

    assert image() == before
    assert "dry run" not in caplog.text
    real = anyio.run(after_normal_start)
    assert (dry.verdict, findings(dry), dry.replicas) == (real.verdict, findings(real), real.replicas)


@pytest.mark.anyio
async def test_status_does_not_initialize_new_remote_replica():
    far = Memory("far")
    server = Server("server", [far], listen_port=0, bind_address="127.0.0.1", auth={"far": "127.0.0.1"})
    async with Graph(server):
        options = f"option remote-host 127.0.0.1\noption remote-port {server.address.rpartition(':')[2]}"
        client = f"volume b\ntype protocol/client\n{options}\noption remote-subvolume far\nend-volume\n"
        Path("m.vol").write_text(brick("a") + client + cluster("top", "afr", "a b"))
        before = far.image(), image()
        done = await anyio.run_process([sys.executable, "-m", "volgraph", "status", "--format", "json", "m.vol"])

        assert Health.from_json(json.loads(done.stdout)).verdict == "healthy"
        assert (far.image(), image()) == before
        assert not (await far.getxattr(volgraph.graph.Call(), volgraph.graph.ROOT_LOC, None)).values


@pytest.mark.anyio
async def test_dry_run_does_not_lock_the_bricks():
    write_spec("recommended", "auto")
    for _ in ("never used", "used"):
        async with entered(as_dry_run(graph_of("m.vol")), HANG_SECONDS), volgraph.open("m.vol") as vol:
            await write_in_place(vol, "/f", b"text")
        assert Path("disks/b/f").read_text() == "text"


def test_status_starts_no_successor_if_the_owner_exits(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_spec("recommended", "auto")
    successors, ask_owner = [], RemoteAdmin.status

    async def after_the_exit(admin):
        owner.terminate()
        owner.wait(HANG_SECONDS)
        return await ask_owner(admin)

    monkeypatch.setattr(RemoteAdmin, "status", after_the_exit)
    monkeypatch.setattr(Successor, "of", successors.append)
    with service("keep", "m.vol", cwd=tmp_path) as owner:
        assert command("status", "--check", "m.vol").returncode == 0
        assert (owner.returncode, successors) == (0, [])


@pytest.mark.parametrize("name", ["m.vol:", "m.vol:/"])
def test_status_accepts_volume_root_path(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_spec("mirror", "auto")
    assert command("status", name).stdout.startswith("healthy")
