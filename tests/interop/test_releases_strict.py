"""Earlier releases as the peers of a mirror with strict-writes.

One before 0.3.0 is refused, and can use the mirror again after a conversion back. 0.3.0 has the mode, but neither
receipts nor fencing. The servers of 0.4.0 neither check terms for reads nor watch files.
"""

import errno
import os
import struct
from contextlib import ExitStack, contextmanager
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.cluster.batches import healed_in, recording_batches
from tests.support.cluster.mode_specs import local_spec, mirror_volume
from tests.support.gluster.volfiles import client_volume, volume
from tests.support.lock_free_reads import counting_lock_free_reads
from tests.support.mirrors import recommended_lines
from tests.support.partitions.cluster import Cluster, active_replicas, mirror_spec
from tests.support.releases.checkouts import COMMITS, CURRENT
from tests.support.waiting import until
from volgraph.graph import State
from volgraph.graph.errors import is_outcome_unknown
from volgraph.translators.cluster.afr.strict import block_slices, copying, name_slices, slices
from volgraph.translators.cluster.afr.strict.changes import Change
from volgraph.translators.common.parking import RECEIPT_KEY

VARIANTS = ({}, {"name": "renamed"}, {"options": {"known-children": "off"}})
APPEND = """
import sys, volgraph
for spec in sys.argv[1:]:
    try:
        with volgraph.open_sync(spec) as vol:
            vol.write_bytes("/file", vol.read_bytes("/file") + b"+")
        print("wrote")
    except OSError as error:
        print("refused" if "strict" in str(error) else error)
"""


@pytest.fixture(scope="module", params=[version for version in COMMITS if version < "0.3.0"])
def release(request, releases):
    return releases(request.param)


def append_with(release, directory, texts):
    paths = [directory / f"old{number}.vol" for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_text(text.replace("option strict-writes off", ""))
    return release.python(APPEND, *paths).splitlines()


def clients_of_servers(stack, directory, checkout=CURRENT):
    servers = {name: stack.enter_context(checkout.serve_brick(directory / name)) for name in "abc"}
    return "".join(client_volume(name, server.port, "brick") for name, server in servers.items())


@pytest.mark.parametrize("access", ["auto", "sidecar", "served"])
def test_old_client_is_refused_until_the_volume_is_converted_back(release, tmp_path, access):
    with ExitStack() as stack:
        clients = clients_of_servers(stack, tmp_path) if access == "served" else ""

        def spec(strict, **variant):
            if clients:
                return clients + mirror_volume(strict, **variant)
            return Path(local_spec(tmp_path, strict, metadata=access, **variant)).read_text()

        with volgraph.open_sync(spec(True)) as vol:
            vol.write_bytes("/file", b"data")
        assert append_with(release, tmp_path, [spec(False, **each) for each in VARIANTS]) == ["refused"] * 3
        anyio.run(volgraph.convert, spec(False))
        assert append_with(release, tmp_path, [spec(False)]) == ["wrote"]
    assert {(tmp_path / name / "file").read_bytes() for name in "abc"} == {b"data+"}


def test_old_server_cannot_serve_a_strict_brick(release, tmp_path):
    with volgraph.open_sync(local_spec(tmp_path, True)) as vol:
        vol.write_bytes("/file", b"data")
    with pytest.raises(RuntimeError, match="strict"), release.serve_brick(tmp_path / "a"):
        pass


def test_old_servers_are_neither_marked_nor_converted(release, tmp_path):
    with ExitStack() as stack:
        clients = clients_of_servers(stack, tmp_path, release)
        with pytest.raises(OSError, match="strict-writes"), volgraph.open_sync(clients + mirror_volume(True)):
            pass
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EINVAL):
            anyio.run(volgraph.convert, clients + mirror_volume(True))
        with volgraph.open_sync(clients + mirror_volume(False)) as vol:
            vol.write_bytes("/file", b"data")


def test_client_that_could_recover_from_a_torn_copy_declines_served_ciphers(releases, tmp_path):
    (key := tmp_path / "key").write_text("11" * 32)
    with ExitStack() as stack:
        clients = ""
        for name in "abc":
            (tmp_path / name).mkdir()
            volumes = volume("disk", "storage/posix", {"directory": tmp_path / name})
            volumes += volume("cipher", "features/cipher", {"key-file": key}, "disk")
            server = stack.enter_context(CURRENT.serve_volume(tmp_path / f"{name}.vol", volumes, "cipher"))
            clients += client_volume(name, server.port, "cipher")
        specs = [clients + mirror_volume(True), *(clients + mirror_volume(False, **each) for each in VARIANTS[::2])]
        with volgraph.open_sync(specs[0]) as vol:
            vol.write_bytes("/file", b"data")
        assert append_with(releases("0.4.0"), tmp_path, specs) == ["refused"] * 3
        with open(tmp_path / "a/file", "r+b") as stored:
            stored.write(b"rot")
        with volgraph.open_sync(specs[0]) as vol:
            assert (vol.read_bytes("/file"), len(vol.heal(verify=True).healed)) == (b"data", 1)


# --- 0.3.0 ------------------------------------------------------------------------------------------------------------

STRICT = "strict-writes on", "self-heal-daemon off"
MKDIR, RENAME = (struct.pack(">III", 1298437, 400, procedure) for procedure in (4, 8))  # as in an RPC header


@pytest.fixture(scope="module")
def old(releases):
    return releases("0.3.0")


class OldCluster(Cluster):
    def serve(self, name, release):
        return self.enter_context(release.serve_brick(self.root / name, name=name)).port


@pytest.fixture(params=["old servers", "current servers"])
def servers(request, old, tmp_path):
    with OldCluster(tmp_path, release=old) if request.param == "old servers" else Cluster(tmp_path) as cluster:
        yield cluster


def spec_reaching(servers, names, options=STRICT):
    links = {name: servers.relay(name) for name in "abc"}
    for name in links.keys() - set(names):
        links[name].cut()
    path = servers.root / "client.vol"
    path.write_text(mirror_spec({name: link.port for name, link in links.items()}, *options))
    return str(path)


def with_receipt(servers, path):
    """Return the bricks on which an object has a receipt. Those of an ordinary user store it under `user.`."""
    suffix = RECEIPT_KEY.removeprefix("trusted")
    return {name for name in "abc" if any(key.endswith(suffix) for key in os.listxattr(servers.root / name / path))}


def contents(servers, path, names="abc"):
    return {(servers.root / name / path).read_bytes() for name in names}


def append(vol, path, data):
    with vol.open(path, "a") as file:
        file.write(data)


@contextmanager
def missed_by_c(servers, vol):
    """Leave `c` online but stale after the block, so that the next change needs both other replicas."""
    servers.reach(vol, "ab")
    yield
    servers.reach(vol, "abc")


def test_interrupted_changes_succeed_and_their_receipts_do_not_disturb_old_commands(old, servers):
    vol = servers.client(*STRICT)
    vol.mkdir("/d")
    vol.write_bytes("/d/file", b"")
    changes = {
        b"interrupted": lambda: append(vol, "/d/file", b"interrupted"),
        MKDIR: lambda: vol.mkdir("/d/sub"),
        RENAME: lambda: vol.rename("/d/file", "/file"),
    }
    for request, change in changes.items():
        with missed_by_c(servers, vol):
            append(vol, "/d/file", b".")
            vol.chmod("/d", 0o755)
        servers.link(vol, "a").cut_on(request)
        change()
        assert servers.link(vol, "a").triggered
        servers.reach(vol, "bc")
    append(vol, "/file", b"!")
    vol.close()

    spec = spec_reaching(servers, "abc")
    old.command("heal", spec)
    assert with_receipt(servers, "d")
    assert with_receipt(servers, "file")
    assert old.command("scrub", spec).startswith("0 healed")
    old.command("status", "--strict", spec)
    old.command("convert", spec_reaching(servers, "abc", ["strict-writes off"]))
    assert old.command("scrub", spec).startswith("0 healed")
    old.command("status", "--strict", spec)
    old.command("convert", spec_reaching(servers, "abc"))

    append(servers.client(*STRICT), "/file", b"?")
    assert contents(servers, "file") == {b".interrupted..!?"}
    assert [os.listdir(servers.root / name / "d") for name in "abc"] == [["sub"]] * 3


def test_recovery_by_old_client_invalidates_the_receipt(old, servers, monkeypatch):
    """The append reaches only `b`. The old client recovers the file before the check, and leaves the xattr there."""
    vol, confirm = servers.client(*STRICT), Change._confirm

    async def confirm_after_old_client(change, sent):
        await until(lambda: with_receipt(servers, name) == {"b"}, "the receipt")
        await anyio.to_thread.run_sync(old.play, (spec_reaching(servers, name), (), [("chmod", f"/{name}", 0o600)]))
        return await confirm(change, sent)

    monkeypatch.setattr(Change, "_confirm", confirm_after_old_client)
    files = {"ab": b".", "ac": b".", "bc": b".interrupted"}  # named after the old client's majority
    for name in files:
        vol.write_bytes(f"/{name}", b"")
    for name, expected in files.items():
        with missed_by_c(servers, vol):
            append(vol, f"/{name}", b".")
        servers.link(vol, "a").cut_on(b"interrupted")

        with pytest.raises(OSError, check=is_outcome_unknown):
            append(vol, f"/{name}", b"interrupted")

        assert (servers.root / "b" / name).stat().st_mode & 0o777 == 0o600, "the old client has not run"
        assert with_receipt(servers, name) == {"b"}
        assert contents(servers, name, "bc") == {expected}


def test_silent_old_server_is_fenced_and_its_late_write_is_harmless(old, tmp_path):
    with OldCluster(tmp_path, release=old) as servers:
        vol = servers.client(*STRICT, "laggard-timeout 0.5")
        vol.write_bytes("/file", b"")
        with missed_by_c(servers, vol):
            append(vol, "/file", b".")
        servers.link(vol, "a").stall_on(b"interrupted")

        append(vol, "/file", b"interrupted")

        assert "a" not in active_replicas(vol)
        assert vol.graph.node("a").state is State.UP, "the call has waited for the ping timeout"
        assert contents(servers, "file", "bc") == {b".interrupted"}
        old.play((spec_reaching(servers, "bc"), (), [("write_bytes", "/file", b"newer")]))
        servers.reach(vol, "abc")
        old.command("heal", "--until-healthy", "60", spec_reaching(servers, "abc"))
        assert contents(servers, "file") == {b"newer"}


# --- 0.4.0 ------------------------------------------------------------------------------------------------------------


class MixedCluster(OldCluster):
    def serve(self, name, release, released):
        return super().serve(name, release) if name in released else Cluster.serve(self, name)


@pytest.mark.parametrize("released", ["abc", "a"])
def test_strict_reads_fall_back_while_a_released_server_is_online(releases, released, tmp_path):
    """The reader prefers `a`, which misses the changes."""
    options = *recommended_lines(), "self-heal-daemon off", "read-subvolume a"

    def check_reads(name, data):
        assert reader.listdir("/d") == [name]
        assert [entry.stat().st_size for entry in reader.scandir("/d")] == [len(data)]
        assert (reader.read_bytes(f"/d/{name}"), reader.stat(f"/d/{name}").st_size) == (data, len(data))
        assert reader.exists("/d/old") == (name == "old")

    with (
        counting_lock_free_reads() as counts,
        MixedCluster(tmp_path, release=releases("0.4.0"), released=released) as servers,
    ):
        writer, reader = servers.client(*options), servers.client(*options)
        writer.mkdir("/d")
        writer.write_bytes("/d/old", b"one")
        check_reads("old", b"one")
        servers.reach(writer, "bc")
        append(writer, "/d/old", b", two")
        check_reads("old", b"one, two")
        writer.rename("/d/old", "/d/new")
        for reached in ("abc", "ab", "bc"):
            servers.reach(reader, reached)
            counts.clear()
            check_reads("new", b"one, two")
            has_sent_conditions = any(kind.startswith(("name", "path", "resolve")) for kind in counts)
            assert has_sent_conditions == set(reached).isdisjoint(released), counts


BLOCK, BLOCKS = 4096, 64
OVERWRITE_AND_RESIZE = """
import sys, volgraph
with volgraph.open_sync(sys.argv[1]) as vol:
    size = vol.stat("/file").st_size
    with vol.open("/file", "r+") as file:
        file.write(b"released")
    vol.truncate("/file", int(sys.argv[2]))
    vol.truncate("/file", size)
"""


@pytest.fixture
def between_slices(monkeypatch):
    """Make every slice short. Return a list of functions, of which each pause removes and calls the first."""
    actions, pause = [], block_slices.BlockSlices.between_slices

    async def act_and_pause(heal, *args):
        if actions:
            await anyio.to_thread.run_sync(actions.pop(0))
        await pause(heal, *args)

    monkeypatch.setattr(copying, "BLOCK_BYTES", BLOCK)
    monkeypatch.setattr(slices, "SLICE_SECONDS", 0)
    monkeypatch.setattr(block_slices, "IDLE_SLICE_SECONDS", 0)
    monkeypatch.setattr(block_slices.BlockSlices, "between_slices", act_and_pause)
    return actions


def client_with_stale_c(servers, data):
    vol = servers.client(*recommended_lines(), "self-heal-daemon off")
    vol.write_bytes("/file", b"o" * len(data))
    with missed_by_c(servers, vol):
        vol.write_bytes("/file", data)
    return vol


def test_sliced_heal_copies_what_a_released_client_changes_behind_it(releases, between_slices, tmp_path):
    data, kept = b"n" * BLOCKS * BLOCK, 3 * BLOCK

    def write():
        spec = spec_reaching(servers, "abc", [*recommended_lines(), "self-heal-daemon off"])
        releases("0.4.0").python(OVERWRITE_AND_RESIZE, spec, kept)
        (sink,) = contents(servers, "file", "c")
        assert sink.startswith(data[: kept + BLOCK]), "the changed blocks must have been copied already"

    with OldCluster(tmp_path, release=CURRENT) as servers:  # each runs `volgraph serve`, as in a deployment
        vol = client_with_stale_c(servers, data)
        between_slices += lambda: None, write
        assert vol.heal().clean
        assert contents(servers, "file") == {(b"released" + data)[:kept].ljust(len(data), b"\0")}


@pytest.mark.parametrize("released", [pytest.param("abc", marks=pytest.mark.nightly), "a", "c"])
def test_heal_keeps_its_lock_if_a_released_server_cannot_watch(releases, released, between_slices, tmp_path):
    with MixedCluster(tmp_path, release=releases("0.4.0"), released=released) as servers:
        vol = client_with_stale_c(servers, data := b"n" * BLOCKS * BLOCK)
        between_slices.append(lambda: None)
        assert vol.heal().clean
        assert between_slices, "the heal has paused"
        assert contents(servers, "file") == {data}
        assert vol.heal(verify=True).clean


CHANGE_NAMES = """
import sys, volgraph
with volgraph.open_sync(sys.argv[1]) as vol:
    vol.unlink("/d/" + sys.argv[2])
    vol.write_bytes("/d/released", b"x")
"""
NAMES = [f"{number:0100}" for number in range(210)]


def client_with_stale_directory(servers):
    vol = servers.client(*recommended_lines(), "self-heal-daemon off")
    vol.mkdir("/d")
    with missed_by_c(servers, vol):
        for name in NAMES:
            vol.write_bytes(f"/d/{name}", b"")
    return vol


def test_heal_in_slices_copies_the_names_that_a_released_client_changes(releases, monkeypatch, tmp_path):
    pause, removed = name_slices.NameSlices.between_slices, []

    async def change_and_pause(heal, turn):
        if heal.work.done and not removed:
            removed.append(next(name for name in NAMES if name.encode() not in heal.work.todo))
            spec = spec_reaching(servers, "abc", [*recommended_lines(), "self-heal-daemon off"])
            await anyio.to_thread.run_sync(releases("0.4.0").python, CHANGE_NAMES, spec, removed[0])
        await pause(heal, turn)

    monkeypatch.setattr(name_slices.NameSlices, "between_slices", change_and_pause)
    with OldCluster(tmp_path, release=CURRENT) as servers:
        assert client_with_stale_directory(servers).heal().clean
    assert len(removed) == 1
    assert [{*os.listdir(each)} for each in tmp_path.glob("**/d")] == [{*NAMES, "released"} - {*removed}] * 3


@pytest.mark.parametrize("released", [pytest.param("a", marks=pytest.mark.nightly), "c"])
def test_heal_lists_a_directory_if_a_released_server_cannot_watch(releases, released, monkeypatch, tmp_path):
    monkeypatch.setattr(name_slices.NameSlices, "between_slices", lambda *_: pytest.fail("the heal has paused"))
    with MixedCluster(tmp_path, release=releases("0.4.0"), released=released) as servers:
        assert client_with_stale_directory(servers).heal().clean
    assert [{*os.listdir(each)} for each in tmp_path.glob("**/d")] == [{*NAMES}] * 3


@pytest.mark.parametrize("released", [pytest.param("a", marks=pytest.mark.nightly), "c"])
def test_heal_takes_no_batch_if_a_released_server_cannot_sync_all(releases, released, tmp_path):
    with MixedCluster(tmp_path, release=releases("0.5.0"), released=released) as servers, recording_batches() as ended:
        assert client_with_stale_directory(servers).heal().clean
    assert not ended


def test_released_client_writes_to_a_copy_that_a_batch_has_filled(releases, tmp_path):
    with OldCluster(tmp_path, release=CURRENT) as servers, recording_batches() as ended:
        assert (vol := client_with_stale_directory(servers)).heal().clean
        assert healed_in(ended) > len(NAMES) / 2
        spec = spec_reaching(servers, "bc", [*recommended_lines(), "self-heal-daemon off"])
        releases("0.5.0").python(APPEND.replace("/file", f"/d/{NAMES[0]}"), spec)
        assert vol.read_bytes(f"/d/{NAMES[0]}") == b"+"
        assert len(vol.heal(verify=True).healed) == 1


def test_old_servers_take_a_condition_only_through_a_mirror(releases, tmp_path):
    with ExitStack() as stack:
        clients = clients_of_servers(stack, tmp_path, releases("0.4.0"))
        with volgraph.open_sync(clients + mirror_volume(True, options={"strict-reads": "on"})) as vol:
            vol.put("/file", b"new", if_version=vol.put("/file", b"old", if_version=None))
            assert vol.read_bytes("/file") == b"new"
        lone = stack.enter_context(releases("0.4.0").serve_brick(tmp_path / "lone"))
        with volgraph.open_sync(client_volume("lone", lone.port, "brick")) as vol:
            version = vol.put("/file", b"old")
            with pytest.raises(OSError, check=lambda error: error.errno == errno.EOPNOTSUPP):
                vol.put("/file", b"new", if_version=version)
