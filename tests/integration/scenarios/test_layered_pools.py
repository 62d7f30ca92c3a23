"""A mirror over a pool that is served, encrypted or both; and what a heal through a client covers."""

import errno
import os
import shutil
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import nightly, soak
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Loc, fail
from volgraph.graph.status import Code
from volgraph.graph.xdata import LOST_KEY
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Cipher, Client, Distribute, Follow, Memory, Posix, Server, Unify
from volgraph.translators.cluster.afr.mirror.admin import AfrAdmin

FILES = [f"{directory}/f{number}" for directory in ("", "/d") for number in range(2)]


@pytest.fixture(autouse=True)
def _directories(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a", "b", "names", "near", "copy"):
        os.mkdir(name)
    Path("key").touch(0o600)
    Path("key").write_text("5a" * 32)


def brick(name):
    return Posix(name, directory=os.path.abspath(name))


def pool():
    return Unify("pool", [brick("a"), brick("b")], namespace=brick("names"), scheduler="rr")


@contextmanager
def opened(layers):
    """Open the pool below layers such as "afr/server", of which the top one comes first."""
    with ExitStack() as servers:
        node = pool()
        for layer in reversed(layers.split("/")):
            if layer == "server":
                server = Server(
                    "server", [node], bind_address="127.0.0.1", listen_port=0, auth={node.name: "127.0.0.1"}
                )
                servers.enter_context(volgraph.open_sync(server))
                node = Client("far", remote_host=f"127.0.0.1:{server.port}", remote_subvolume=node.name)
            elif layer == "cipher":
                node = Cipher("cipher", [node], key_file=os.path.abspath("key"))
            elif layer == "follow":
                node = Follow("offsite", [node], target=brick("copy"), delay=600)
            else:
                node = blame_mirror("mirror", [brick("near"), node], self_heal_daemon=False)
        with volgraph.open_sync(node) as vol:
            yield vol


@contextmanager
def offline(disk):
    os.rename(disk, "offline")
    yield
    os.rename("offline", disk)


def replace(disk, source=None):
    """Put in a blank disk or `source`, and accept it where the pool runs."""
    os.rename(disk, "spare" if source else f"old-{disk}")
    os.rename(source, disk) if source else os.mkdir(disk)
    with volgraph.open_sync(pool()) as vol:
        vol.heal(accept=disk)


def write_all(layers, data):
    with opened(layers) as vol:
        vol.makedirs("/d", exist_ok=True)
        for path in FILES:
            write_in_place(vol, path, data)


def read_all(layers):
    found = {}
    with opened(layers) as vol:
        for path in FILES:
            try:
                found[path] = vol.read_bytes(path)
            except OSError as error:
                found[path] = error.errno
    return found


def stored_on(disk):
    paths = [path for path in FILES if os.path.exists(disk + path)]
    assert paths
    return paths


each_stack = pytest.mark.parametrize(
    "layers",
    [
        "afr/server",
        nightly("afr/cipher"),
        "afr/cipher/server",
        soak("afr/server/cipher"),
        soak("afr/server/server"),
    ],
)


@each_stack
def test_offline_disk_is_reported_and_healed_when_it_returns(layers):
    write_all(layers, b"first")
    with offline("a"):
        write_all(layers, b"the second")
        with opened(layers) as vol:
            health = vol.health()
            assert health.verdict == "degraded"
            assert Code.UNCHECKED not in [each.code for each in health.findings]
            assert not vol.heal().clean
    with opened(layers) as vol:
        assert vol.heal().clean
    with offline("near"):
        assert set(read_all(layers).values()) == {b"the second"}


@each_stack
def test_one_heal_refills_a_replaced_disk(layers):
    write_all(layers, b"first")
    with opened(layers) as vol:
        for path in FILES:
            vol.link(path, f"{path}-link")
            vol.symlink(path, f"{path}-symlink")
    for disk in "ab":
        replace(disk)
        with opened(layers) as vol:
            assert vol.health().verdict == "degraded"
            report = vol.heal()
            assert report.clean, report.items
            assert vol.health().verdict == "healthy"
    with offline("near"), opened(layers) as vol:
        for path in FILES:
            assert (vol.read_bytes(f"{path}-symlink"), vol.stat(f"{path}-link").st_nlink) == (b"first", 2)


@pytest.mark.parametrize("layers", ["afr", "afr/server"])
def test_changes_during_disk_failure_survive_its_replacement(layers):
    write_all(layers, b"first")
    removed, moved = stored_on("a")
    with offline("a"), opened(layers) as vol:
        vol.unlink(removed)
        vol.rename(moved, "/moved")
        vol.rmtree("/d")
    replace("a")
    with opened(layers) as vol:
        report = vol.heal()
        assert report.clean, report.items
    with offline("near"), opened(layers) as vol:
        assert (vol.exists(removed), vol.exists("/d"), vol.read_bytes("/moved")) == (False, False, b"first")


def test_interrupted_refill_is_resumed(monkeypatch):
    async def interrupted(self, request):
        raise fail(errno.EINTR)

    write_all("afr/server", b"first")
    replace("a")
    with monkeypatch.context() as patch, opened("afr/server") as vol, pytest.raises(InterruptedError):
        patch.setattr(AfrAdmin, "heal", interrupted)
        vol.heal()
    with opened("afr/server") as vol:
        assert vol.heal().clean
    assert set(read_all("server").values()) == {b"first"}


def test_stale_replica_is_not_read_and_a_rollback_is_logged(caplog):
    write_all("afr/server", b"first")
    with offline("near"):
        write_all("afr/server", b"the second")
    lost = stored_on("a")
    with offline("a"):
        assert read_all("afr/server") == {path: errno.ENOTCONN if path in lost else b"the second" for path in FILES}
    replace("a")
    with opened("afr/server") as vol:
        assert vol.heal().clean
    assert [
        path for path in FILES if any(each.startswith(f"{path} is rolled back") for each in caplog.messages)
    ] == lost

    write_all("afr/server", b"the third version")
    replace("a", "old-a")
    with opened("afr/server") as vol:
        vol.heal(verify=True)
    assert {Path("near" + path).read_bytes() for path in FILES} == {b"the third version"}


def test_lost_file_without_another_replica_keeps_its_entry():
    with opened("afr/server") as vol:
        vol.mkdir("/d")
    with offline("near"):
        write_all("afr/server", b"first")
    lost = stored_on("a")
    replace("a")
    with opened("afr/server") as vol:
        assert {str(item.path) for item in vol.heal().pending} >= set(lost)
    assert stored_on("names") == FILES


@pytest.mark.anyio
async def test_pool_refuses_to_drop_a_file_that_is_not_lost():
    top, entry = pool(), Loc(parent=ROOT_GFID, name=b"file")
    async with volgraph.open(top) as vol:
        await vol.write_bytes("/file", b"data")
        gfid = (await top.lookup(Call(), entry)).iatt.gfid
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EBUSY):
            await top.unlink(Call(xdata={LOST_KEY: gfid}), entry)
        assert await vol.read_bytes("/file") == b"data"


def test_backlog_that_cannot_be_counted_degrades_the_status(monkeypatch):
    async def failing(self):
        raise fail(errno.EIO)

    monkeypatch.setattr(AfrAdmin, "backlog", failing)
    with volgraph.open_sync(Afr("mirror", [Memory("a"), Memory("b")])) as vol:
        health = vol.health()
    assert (health.verdict, [each.code for each in health.findings]) == ("degraded", [Code.UNCHECKED])


@pytest.mark.parametrize("layers", ["server/follow", "server/server/follow"])
def test_remote_heal_updates_offsite_copy_and_checks_pool(layers):
    with opened(layers) as vol:
        vol.write_bytes("/file", b"data")
        assert vol.heal().clean
        assert Path("copy/file").read_bytes() == b"data"
        shutil.copyfile("key", "a/orphan")
        assert [item.path for item in vol.heal().pending] == ["/orphan"]
        assert vol.heal("/file").clean


@pytest.mark.parametrize("cluster", [Unify, Distribute, Afr])
def test_encrypted_file_stays_writable_after_another_client_unlinks_it(cluster):
    names = ["a", "b", "names"]
    auth = dict.fromkeys(names, "127.0.0.1")
    server = Server("server", [*map(brick, names)], bind_address="127.0.0.1", listen_port=0, auth=auth)

    def client():
        a, b, namespace = (
            Client(name, remote_host=f"127.0.0.1:{server.port}", remote_subvolume=name) for name in names
        )
        below = cluster("cluster", [a, b], **({"namespace": namespace} if cluster is Unify else {}))
        return volgraph.open_sync(Cipher("cipher", [below], key_file=os.path.abspath("key")))

    with volgraph.open_sync(server), client() as one, client() as other, one.open("/file", "w+b") as file:
        file.pwrite(b"before", 0)
        other.unlink("/file")
        assert not one.exists("/file")
        file.truncate(20_000)
        file.pwrite(b"after", 10_000)
        assert (file.pread(6, 0), file.pread(5, 10_000)) == (b"before", b"after")
