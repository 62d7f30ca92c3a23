"""Conversion to the strict protocol and back, and the commands that create or change a strict volume."""

import errno
import itertools
import os
import shutil
from contextlib import ExitStack, suppress
from copy import deepcopy
from pathlib import Path
from unittest.mock import AsyncMock

import anyio
import attrs
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.cluster.mode_specs import local_spec, mirror_volume
from tests.support.commands import command, shell
from tests.support.gluster.our_server import our_server
from tests.support.gluster.volfiles import client_volume, volume
from tests.support.reloading import service
from tests.support.rules import BLAME_PAIR
from volgraph.graph import Translator, fail
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.conversion import Converter
from volgraph.translators.cluster.afr.mirror import superblock
from volgraph.translators.cluster.afr.strict.holds import DIRTY_KEY
from volgraph.translators.cluster.afr.strict.sweep import Sweeper
from volgraph.translators.storage.memory import MemoryStore
from volgraph.translators.storage.posix.fops import xattr_ops
from volgraph.translators.storage.strict.mode import MODE_KEY, Mode
from volgraph.translators.storage.strict.parking import RECORD_KEY

(TIEBREAK_KEY,) = superblock.keys("mirror", ["tiebreak"])


def fails_with(code):
    return pytest.raises(OSError, check=lambda error: error.errno == code)


@pytest.fixture
def no_sweeps(monkeypatch):
    """Leave all parked objects to the conversion."""
    monkeypatch.setattr(Sweeper, "sweep", AsyncMock(return_value=0))


# --- interruptions ----------------------------------------------------------------------------------------------------


class Bricks:
    """Memory bricks that outlast their graphs. Once `budget` changes have reached them, the client counts as killed."""

    def __init__(self, names="abc"):
        self.names = names
        self.stores, self.budget = {name: MemoryStore() for name in names}, float("inf")
        bricks = self

        @attrs.define(eq=False)
        class PersistentMemory(Memory):
            def __attrs_post_init__(self):
                self.store = bricks.stores[self.name[0]]
                super().__attrs_post_init__()

        class ChangeLimiter(Translator):
            def relay(self, fop, *args, **kwargs):
                bricks.budget -= fop.__name__ in ("setxattr", "removexattr", "unlink", "rmdir")
                if bricks.budget < 0:
                    raise fail(errno.ENOTCONN)
                return getattr(self.child, fop.__name__)(*args, **kwargs)

        self.types = {"test/kept": PersistentMemory, "test/fuse": ChangeLimiter}

    def spec(self, strict):
        names = self.names
        stacks = (volume(f"{each}0", "test/kept", {}) + volume(each, "test/fuse", {}, f"{each}0") for each in names)
        rules = BLAME_PAIR if len(names) == 2 and not strict else {}
        return "".join(stacks) + mirror_volume(strict, names, options={"self-heal-daemon": "off", **rules})

    def open(self, strict):
        return volgraph.open(self.spec(strict), types=self.types)

    def convert(self, strict):
        return volgraph.convert(self.spec(strict), types=self.types)

    async def fill(self, strict, removed="/gone/a/b/c"):
        """Leave changes and removals that the last replica has missed."""
        async with self.open(strict) as vol:
            await vol.makedirs(removed)
            await write_in_place(vol, "/file", b"old")
            vol.graph.node(f"{self.names[-1]}0").crash()
            await write_in_place(vol, "/file", b"new")
            await vol.rmtree("/gone")

    def xattr_keys(self):
        return {key for store in self.stores.values() for inode in store.inodes.values() for key in inode.xattrs}


@pytest.mark.anyio
@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("to_strict", "ends_strict"), [(True, True), (False, False), nightly(True, False), nightly(False, True)]
)
@pytest.mark.parametrize("names", ["ab", "abc"])
async def test_conversion_survives_a_kill_at_every_step(no_sweeps, names, to_strict, ends_strict):
    bricks = Bricks(names)
    await bricks.fill(not to_strict, "/gone")
    assert (RECORD_KEY in bricks.xattr_keys()) != to_strict
    filled = bricks.stores
    for step in itertools.count():
        bricks.stores, bricks.budget = deepcopy(filled), step
        with suppress(OSError):
            await bricks.convert(to_strict)
        was_killed, bricks.budget = bricks.budget < 0, float("inf")

        serving = []
        for strict in (False, True):
            with suppress(OSError):
                async with bricks.open(strict) as vol:
                    assert await vol.read_bytes("/file") == b"new"
                    await write_in_place(vol, "/file", b"newer")
                    serving.append(strict)
        assert len(serving) < 2 if was_killed else serving == [to_strict]

        await bricks.convert(ends_strict)
        assert await bricks.convert(ends_strict) == []
        async with bricks.open(ends_strict) as vol:
            assert (await vol.heal()).clean
            for name in names:
                image = vol.graph.node(f"{name}0").image()
                assert image.keys() - {"/"} == {"/file"}
                assert bytes(image["/file"].content) == (b"newer" if serving else b"new")
        if not ends_strict:
            assert bricks.xattr_keys().isdisjoint((RECORD_KEY, DIRTY_KEY, MODE_KEY, TIEBREAK_KEY))
            assert {len(store.inodes) for store in bricks.stores.values()} == {len(MemoryStore().inodes) + 1}
        if not was_killed:
            break
    assert step > 6


@pytest.mark.anyio
@pytest.mark.virtual_time
@pytest.mark.parametrize("to_strict", [True, False])
async def test_use_after_the_scrub_cancels_the_conversion(monkeypatch, to_strict):
    bricks, mark = Bricks(), Converter._mark

    async def use_then_mark(converter, nodes, mode):
        if mode is Mode.CONVERTING:
            await bricks.fill(not to_strict)
        await mark(converter, nodes, mode)

    await bricks.fill(not to_strict)
    monkeypatch.setattr(Converter, "_mark", use_then_mark)
    with fails_with(errno.EBUSY):
        await bricks.convert(to_strict)
    async with bricks.open(not to_strict) as vol:
        assert vol.graph.top.replicas.up == {0, 1, 2}


@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_disk_that_dies_during_a_conversion_can_be_replaced(monkeypatch):
    bricks = Bricks()
    await bricks.fill(True)
    with monkeypatch.context() as patch, fails_with(errno.EIO):
        patch.setattr(Converter, "_revert", AsyncMock(side_effect=fail(errno.EIO)))
        await bricks.convert(False)
    bricks.stores["a"] = MemoryStore()

    await bricks.convert(False)

    assert bricks.xattr_keys().isdisjoint((RECORD_KEY, MODE_KEY))
    async with bricks.open(False) as vol:
        await vol.admin.accept("a")
        assert (await vol.heal(verify=True)).clean
        assert bytes(vol.graph.node("a0").image()["/file"].content) == b"new"


# --- posix bricks and commands ----------------------------------------------------------------------------------------


def succeeds(*words):
    done = command(*map(str, words))
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def write(spec, data=b"data"):
    with volgraph.open_sync(spec) as vol:
        write_in_place(vol, "/file", data)


def marked(directory):
    """Return the names of the bricks that earlier releases refuse."""
    files = sorted(directory.glob("*/.glusterfs/volgraph.metadata"))
    return "".join(file.parts[-3] for file in files if file.read_text().strip() not in ("xattr", "sidecar"))


@pytest.mark.parametrize("metadata", ["auto", "sidecar"])
def test_round_trip_leaves_no_record_or_parked_file(no_sweeps, tmp_path, metadata):
    write(local_spec(tmp_path, False, metadata=metadata, options={"replicate": "*:2"}))
    succeeds("convert", spec := local_spec(tmp_path, True))
    assert marked(tmp_path) == "abc"
    assert (tmp_path / "c/file").read_bytes() == b"data"
    with volgraph.open_sync(spec) as vol:
        vol.makedirs("/gone/below")
        vol.write_bytes("/gone/below/file", b"removed")
    (tmp_path / "c").rename(tmp_path / "unplugged")
    with volgraph.open_sync(spec) as vol:
        write_in_place(vol, "/file", b"new")
        vol.symlink("file", "/link")
        vol.rmtree("/gone")
    (tmp_path / "unplugged").rename(tmp_path / "c")

    succeeds("convert", spec := local_spec(tmp_path, False))

    assert not marked(tmp_path)
    assert not any(path.read_bytes() == b"removed" for path in tmp_path.rglob("*") if path.is_file())
    for name in "abc":
        with volgraph.open_sync(spec, top=name) as brick:
            assert brick.read_bytes("/file") == b"new"
            for path in ("/", "/file", "/link"):
                assert {RECORD_KEY, MODE_KEY}.isdisjoint(brick.listxattr(path, follow_symlinks=False))
    succeeds("scrub", spec)
    succeeds("status", "--check", spec)


@pytest.mark.parametrize("to_strict", [True, False])
def test_crash_between_the_two_markers_of_a_brick_is_repaired(tmp_path, monkeypatch, to_strict):
    write(local_spec(tmp_path, not to_strict))
    record = xattr_ops.record_strict

    def crash(brick, is_strict):
        record(brick, True)
        if is_strict == to_strict:
            raise fail(errno.ENOTCONN)

    with monkeypatch.context() as patch:
        patch.setattr(xattr_ops, "record_strict", crash)
        assert command("convert", local_spec(tmp_path, to_strict)).returncode == 1
    assert "a" in marked(tmp_path)
    succeeds("convert", local_spec(tmp_path, False))
    assert not marked(tmp_path)


def test_conflict_prevents_conversion(tmp_path):
    spec = local_spec(tmp_path, True)
    for name in "abc":
        (tmp_path / name / "file").write_text(name)
    with fails_with(errno.EBUSY):
        anyio.run(volgraph.convert, spec)
    assert not marked(tmp_path)
    assert [(tmp_path / name / "file").read_text() for name in "abc"] == [*"abc"]


@pytest.mark.parametrize("served", [False, True])
def test_volume_in_use_is_not_converted(tmp_path, served):
    with ExitStack() as stack:
        ports = {name: stack.enter_context(our_server(tmp_path, name)).port for name in "abc" * served}
        clients = "".join(client_volume(name, port, "brick") for name, port in ports.items())

        def spec(strict):
            return clients + mirror_volume(strict) if served else local_spec(tmp_path, strict)

        for strict in (False, True):
            with volgraph.open_sync(spec(strict)) as vol:
                with fails_with(errno.EBUSY):
                    anyio.run(volgraph.convert, spec(not strict))
                write_in_place(vol, "/file", b"data")
            assert anyio.run(volgraph.convert, spec(not strict)) == ["mirror"]


def test_every_mirror_of_a_pool_is_converted(tmp_path):
    def spec(strict):
        texts = [Path(local_spec(tmp_path, strict, names, names)).read_text() for names in ("abc", "def", "ghi")]
        return "".join(texts) + volume("pool", "cluster/unify", {"namespace": "ghi"}, "abc", "def")

    write(spec(False))
    for strict in (True, False):
        assert sorted(anyio.run(volgraph.convert, spec(strict))) == ["abc", "def", "ghi"]
        with volgraph.open_sync(spec(strict)) as vol:
            assert vol.read_bytes("/file") == b"data"


def test_dead_replica_is_removed_before_a_conversion(tmp_path):
    write(spec := local_spec(tmp_path, True, "abcd"))
    default = Path(spec).read_text().replace("strict-writes on", "strict-writes off")
    shutil.rmtree(tmp_path / "d")
    with fails_with(errno.ENOTCONN):
        anyio.run(volgraph.convert, default)
    with fails_with(errno.EINVAL):
        anyio.run(volgraph.convert, local_spec(tmp_path, False))

    succeeds("forget", local_spec(tmp_path, True, "abcd"), "d")
    succeeds("convert", local_spec(tmp_path, False))

    assert marked(tmp_path) == ""
    assert succeeds("cat", f"{spec}:/file") == "data"


def test_reload_reports_the_outages_that_are_tolerated(tmp_path):
    write(spec := local_spec(tmp_path, True))
    with service("keep", spec, cwd=tmp_path):
        local_spec(tmp_path, True, "abcd")
        output = succeeds("reload", spec)
    assert output.count("mirror tolerates no further outage while replica d is not a member") == 1


def test_accept_succeeds_while_a_second_new_replica_waits(tmp_path):
    write(local_spec(tmp_path, True))
    spec = local_spec(tmp_path, True, "abcde")

    first = command("accept", spec, "d")
    assert first.returncode == 0, first.stdout
    assert "mirror tolerates no further outage while replica d is being filled" in first.stderr
    assert "tolerates 1 further outage" in command("accept", spec, "e").stderr
    assert succeeds("status", spec).startswith("healthy")


def test_backup_from_before_the_conversion_must_be_accepted(tmp_path):
    write(local_spec(tmp_path, False), b"old")
    shell("cp -a c backup", tmp_path)
    succeeds("convert", spec := local_spec(tmp_path, True))
    write(spec, b"new")
    shell("rm -r c; mv backup c", tmp_path)
    assert command("status", "--check", spec).returncode
    succeeds("accept", spec, "c")
    assert (marked(tmp_path), (tmp_path / "c/file").read_bytes()) == ("abc", b"new")


def test_status_does_not_mark_a_new_volume(tmp_path):
    succeeds("status", local_spec(tmp_path, True))
    assert not os.listdir(tmp_path / "a")


@pytest.mark.anyio
@pytest.mark.parametrize("strict", [True, False])
async def test_reload_cannot_change_the_mode(tmp_path, strict):
    async with volgraph.open(local_spec(tmp_path, strict), reloadable=True) as vol:
        with fails_with(errno.EINVAL):
            await vol.reconfigure(local_spec(tmp_path, not strict), anyway=True)
        await vol.reconfigure(local_spec(tmp_path, strict, options={"strict-reads": "on"}))
        await write_in_place(vol, "/file", b"data")


@pytest.mark.parametrize("files", [[], ["file"]])
def test_init_creates_a_strict_volume_and_rewrites_its_spec(tmp_path, files):
    spec, members = tmp_path / "new.vol", [tmp_path / name for name in "abc"]
    members[0].mkdir()
    for name in files:
        (members[0] / name).write_text("data")
    succeeds("init", "--recommended", spec, *members)
    succeeds("init", "--resume", spec)
    assert marked(tmp_path) == "abc"
    assert sorted(os.listdir(members[2])) == [".glusterfs", *files]

    spec.unlink()
    succeeds("init", spec, *members)
    succeeds("status", "--check", spec)
    with volgraph.open_sync(spec) as vol:
        assert vol.graph.top.is_strict


def test_init_resume_fills_and_converts_served_bricks(tmp_path):
    with ExitStack() as stack:
        ports = {name: stack.enter_context(our_server(tmp_path, name)).port for name in "abc"}
        (tmp_path / "a/file").write_text("data")
        clients = "".join(client_volume(name, port, "brick") for name, port in ports.items())
        (tmp_path / "new.vol").write_text(clients + mirror_volume(True))
        succeeds("init", "--resume", tmp_path / "new.vol")
    assert (marked(tmp_path), (tmp_path / "c/file").read_text()) == ("abc", "data")


def test_init_recommended_refuses_stored_blame_bricks(tmp_path):
    write(local_spec(tmp_path, False))
    assert command("init", "--recommended", "new.vol", "a", "b", "c", cwd=tmp_path).returncode == 1
    assert not (tmp_path / "new.vol").exists()
