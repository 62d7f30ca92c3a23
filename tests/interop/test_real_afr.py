"""volgraph's afr and GlusterFS's share the same replicas, and each heals what the other left pending.

The bricks, the client and the healer can each come from either implementation. A tree goes through many changes while
one brick is offline. After the heal the bricks must be equal, with no pending counters.
"""

import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import product
from pathlib import Path

import anyio
import attrs
import pytest

import volgraph
from tests.support.cases import soak_except
from tests.support.gluster.real_gluster import PROGRAM_SECONDS, Brick, Gluster, Mount
from tests.support.gluster.volfiles import heal_daemon_volfile, replicate_volfile
from tests.support.rules import blame_mirror
from tests.support.scenarios.brick_contents import contents, differences, pending_heals, without_gfids, without_links
from tests.support.scenarios.real_trees import LocalFiles, Plan, make_tree, plan
from tests.support.scenarios.serving import ServerProcess
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.graph import ROOT_LOC, Call, State, XattropKind
from volgraph.graph.xdata import MISSED_KEY
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Client
from volgraph.translators.cluster.afr.mirror.changelog import Field, Kind, packed
from volgraph.translators.common.missed_changes import UNKNOWN, MissedChange, pack, replica_tag

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("on_tmpfs")]

FILES = 68  # enough for every kind of change, and for two large files
TREE = b"/tree/"
REAL, OURS = "real bricks", "our bricks"


@pytest.fixture(scope="module")
def anyio_backend() -> str:
    """Real sockets: one loop is enough."""
    return "asyncio"


@attrs.define
class Pair:
    """Two bricks of one kind, and the tree as it must be on both."""

    bricks: Sequence[Brick | ServerProcess]
    remotes: list[tuple[int, str]]
    directory: Path
    tree: Path
    plan: Plan

    def problems(self, *, links: bool = True) -> list[str]:
        """Return the differences and the pending counters.

        glustershd moves replaced files into a hidden directory, which it empties minutes later. Until then they have an
        extra link, which `links=False` ignores.
        """
        return [*self.differing(links=links), *self.marks()]

    def differing(self, *, links: bool = True) -> list[str]:
        left, right = (contents(self.directory / name) for name in ("b0", "b1"))
        expected = contents(self.tree.parent, is_brick=False)
        if not links:
            left, right, expected = (without_links(each) for each in (left, right, expected))
        return [*differences(left, right), *differences(without_gfids(left), expected)]

    def marks(self) -> list[str]:
        return [mark for name in ("b0", "b1") for mark in pending_heals(self.directory / name)]

    def counters_of_glusterfs(self) -> list[str]:
        """Return the counters that glustershd clears. It does not know volgraph's counters on moved objects."""
        return [mark for mark in self.marks() if Field.MOVED.value not in mark and " xattrop " not in mark]

    def indexed_entries(self) -> list[Path]:
        """Return the entry-changes index, without the directories that GlusterFS is about to delete.

        Those are not named after an existing object.
        """
        return [
            path
            for brick in (self.directory / name / ".glusterfs" for name in ("b0", "b1"))
            for path in (brick / "indices/entry-changes").glob("*/*")
            if (brick / path.parent.name[:2] / path.parent.name[2:4] / path.parent.name).is_symlink()
        ]

    async def fill(self, volume: volgraph.Volume) -> None:
        await volume.copy_in(self.tree, "/tree")
        await self.plan.prepare(volume, TREE)
        await self.plan.prepare(LocalFiles(self.tree), b"")
        await volume.graph.top.rest()  # directories stay dirty briefly

    async def change(self, volume: volgraph.Volume) -> None:
        await self.plan.apply(volume, TREE)
        await self.plan.apply(LocalFiles(self.tree), b"")

    async def fill_through(self, mount: Mount) -> None:
        self._through(mount, "fill")
        await self.plan.prepare(LocalFiles(self.tree), b"")
        wait_until(lambda: not self.marks(), "the client has cleared its counters")

    async def change_through(self, mount: Mount) -> None:
        self._through(mount, "change")
        await self.plan.apply(LocalFiles(self.tree), b"")

    def _through(self, mount: Mount, step: str) -> None:
        """Run the step in a process that can be killed, because a mount may hang."""
        command = [
            sys.executable,
            "-m",
            "tests.support.scenarios.real_trees",
            step,
            str(self.tree),
            str(mount.path / "tree"),
        ]
        subprocess.run(command, check=True, timeout=PROGRAM_SECONDS)


@pytest.fixture(params=[REAL, OURS])
def pair(request: pytest.FixtureRequest, gluster: Gluster, tmp_path: Path) -> Iterator[Pair]:
    directory = tmp_path / "expected"
    directory.mkdir()
    make_tree(directory / "tree", FILES)
    with _bricks(request.param, gluster, tmp_path) as (bricks, remotes):
        yield Pair(bricks, remotes, tmp_path, directory / "tree", plan(directory / "tree"))


@contextmanager
def _bricks(
    kind: str, gluster: Gluster, directory: Path
) -> Iterator[tuple[Sequence[Brick | ServerProcess], list[tuple[int, str]]]]:
    if kind == REAL:
        real = [gluster.brick(name) for name in ("b0", "b1")]
        yield real, [brick.remote for brick in real]
        return
    for name in ("b0", "b1"):
        (directory / name).mkdir()
    with ServerProcess.brick(directory / "b0") as first, ServerProcess.brick(directory / "b1") as second:
        yield (first, second), [(server.port, "brick") for server in (first, second)]


def our_afr(remotes: Sequence[tuple[int, str]], heals: bool = True) -> Afr:
    """Name the children as GlusterFS does, so that both use the same changelog keys."""
    return blame_mirror(
        "mirror", [_client(number, *remote) for number, remote in enumerate(remotes)], self_heal_daemon=heals
    )


def _client(number: int, port: int, subvolume: str) -> Client:
    return Client(
        f"mirror-client-{number}",
        remote_host="127.0.0.1",
        remote_port=port,
        remote_subvolume=subvolume,
        reconnect_interval=0.05,
    )


async def wait_for_child(volume: volgraph.Volume, number: int, state: State) -> None:
    """Wait until the mirror has admitted or dropped a child. A connected child must be identified first."""
    mirror = volume.graph.node("mirror")
    assert isinstance(mirror, Afr)
    with anyio.fail_after(HANG_SECONDS):
        while (number in mirror.replicas.up) is not (state is State.UP):
            await volume.graph.next_change()


async def heal(volume: volgraph.Volume) -> None:
    report = await volume.heal()
    assert (report.pending, report.split_brain, report.failed) == ([], [], [])


def heal_with_the_daemon(gluster: Gluster, pair: Pair) -> None:
    daemon = gluster.heal_daemon("shd", heal_daemon_volfile(pair.remotes))
    wait_until(lambda: not pair.counters_of_glusterfs(), "the daemon has healed everything")
    daemon.stop()


def mount_of(gluster: Gluster, pair: Pair) -> Mount:
    return gluster.mount("mnt", replicate_volfile(pair.remotes))


def each_loss(*, ci: list[tuple[str, int]], nightly: list[tuple[str, int]]) -> pytest.MarkDecorator:
    """Parametrize by the kind of bricks and the brick that is lost."""
    return pytest.mark.parametrize(
        ("pair", "lost"), soak_except(product([REAL, OURS], [0, 1]), ci=ci, nightly=nightly), indirect=["pair"]
    )


@each_loss(ci=[], nightly=[(REAL, 0), (OURS, 1)])
async def test_volgraph_heals_writes_of_volgraph_client(pair: Pair, lost: int) -> None:
    async with volgraph.open(our_afr(pair.remotes)) as volume:
        await pair.fill(volume)
        assert pair.problems() == []
        pair.bricks[lost].kill()
        await wait_for_child(volume, lost, State.DOWN)
        await pair.change(volume)
        pair.bricks[lost].start()
        await wait_for_child(volume, lost, State.UP)
        await heal(volume)
    assert pair.problems() == []
    assert pair.indexed_entries() == []


@each_loss(ci=[(OURS, 0)], nightly=[(REAL, 1)])
async def test_glustershd_heals_writes_of_volgraph_client(gluster: Gluster, pair: Pair, lost: int) -> None:
    async with volgraph.open(our_afr(pair.remotes)) as volume:
        await pair.fill(volume)
        pair.bricks[lost].kill()
        await wait_for_child(volume, lost, State.DOWN)
        await pair.change(volume)
    assert pair.marks()
    pair.bricks[lost].start()
    heal_with_the_daemon(gluster, pair)
    assert pair.differing(links=False) == []
    async with volgraph.open(our_afr(pair.remotes)) as volume:
        assert (await volume.heal(full=True)).clean
    assert pair.problems(links=False) == []


@each_loss(ci=[(REAL, 0)], nightly=[(OURS, 1)])
async def test_volgraph_heals_writes_of_glusterfs_client(gluster: Gluster, pair: Pair, lost: int) -> None:
    mount = mount_of(gluster, pair)
    await pair.fill_through(mount)
    assert pair.problems() == []
    pair.bricks[lost].kill()
    await pair.change_through(mount)
    mount.stop()
    assert pair.marks()
    pair.bricks[lost].start()
    async with volgraph.open(our_afr(pair.remotes)) as volume:
        await heal(volume)
    assert pair.problems() == []


@each_loss(ci=[], nightly=[(OURS, 0)])
async def test_glustershd_heals_writes_of_glusterfs_client(gluster: Gluster, pair: Pair, lost: int) -> None:
    mount = mount_of(gluster, pair)
    await pair.fill_through(mount)
    pair.bricks[lost].kill()
    await pair.change_through(mount)
    assert pair.marks()
    pair.bricks[lost].start()
    heal_with_the_daemon(gluster, pair)
    mount.stop()
    assert pair.problems(links=False) == []


@pytest.mark.parametrize("healer", ["ours", pytest.param("glustershd", marks=pytest.mark.nightly)])
async def test_heal_merges_entries_after_alternating_outages(gluster: Gluster, pair: Pair, healer: str) -> None:
    """The healers differ on a removal that one replica missed while it also has entries of its own.

    glustershd restores the entry. volgraph removes it, given the journal of its own bricks. The index of a GlusterFS
    brick proves no removal, because the brick may be new (test_replaced_bricks.py), so the file becomes a conflict
    copy.
    """
    async with volgraph.open(our_afr(pair.remotes, heals=False)) as volume:
        for name in ("removed", "kept"):
            await write_in_place(volume, name, b"old")
        for lost in (0, 1):
            await volume.graph.top.rest()  # glustershd would leave the flag of a locked directory
            pair.bricks[lost].kill()
            await wait_for_child(volume, lost, State.DOWN)
            await volume.write_bytes(f"made without {lost}", b"new")
            if not lost:
                await volume.unlink("removed")
            pair.bricks[lost].start()
            await wait_for_child(volume, lost, State.UP)
        if healer == "ours":
            await heal(volume)
    if healer != "ours":
        heal_with_the_daemon(gluster, pair)
    left, right = (contents(pair.directory / name) for name in ("b0", "b1"))
    assert differences(left, right) == []
    names = {"kept", "made without 0", "made without 1"} | (set() if healer == "ours" else {"removed"})
    if healer == "ours" and isinstance(pair.bricks[0], Brick):
        names.add("removed.conflict")
    assert {path.decode().partition("-")[0] for path in left} == names


@pytest.mark.nightly
async def test_glustershd_preserves_record_of_conflict_copies(gluster: Gluster, pair: Pair) -> None:
    async with volgraph.open(our_afr(pair.remotes, heals=False)) as volume:
        await volume.write_bytes("/x", b"old")
        for lost in (0, 1):
            await volume.graph.top.rest()
            pair.bricks[lost].kill()
            await wait_for_child(volume, lost, State.DOWN)
            await write_in_place(volume, "/x", b"without %d" % lost)
            pair.bricks[lost].start()
            await wait_for_child(volume, lost, State.UP)
        await volume.heal(resolve="source=mirror-client-0")
        pair.bricks[1].kill()
        await wait_for_child(volume, 1, State.DOWN)
        await volume.chmod("/", 0o700)
    assert pair.marks()
    pair.bricks[1].start()
    heal_with_the_daemon(gluster, pair)
    pair.bricks[0].kill()
    async with volgraph.open(our_afr(pair.remotes, heals=False)) as volume:
        await wait_for_child(volume, 1, State.UP)

        assert (await volume.health()).tree.versions == 1


async def test_gfid_conflict_persists_across_repeated_heals(pair: Pair) -> None:
    """A GlusterFS brick can index a name only as changed, which must not make the other replica's file look stale."""
    for number, text in enumerate((b"first", b"other")):
        async with volgraph.open(_client(number, *pair.remotes[number])) as alone:
            await write_in_place(alone, "/both", text)
    async with volgraph.open(our_afr(pair.remotes, heals=False)) as volume:
        for _ in range(3):
            assert (await volume.heal(verify=True)).split_brain
            assert [(pair.directory / name / "both").read_bytes() for name in ("b0", "b1")] == [b"first", b"other"]


async def test_name_journaled_on_both_bricks_loses_neither_file(pair: Pair) -> None:
    """The records do not identify the previous object. Either file may be the old one, but not both."""
    for number, text in enumerate((b"first", b"other")):
        async with volgraph.open(_client(number, *pair.remotes[number])) as alone:
            await write_in_place(alone, "/both", text)
            key = f"trusted.afr.mirror-client-{1 - number}"
            listing = Call(pid=-6, xdata={MISSED_KEY: pack([MissedChange(b"both", replica_tag(key), UNKNOWN)])})
            await alone.graph.top.xattrop(listing, ROOT_LOC, XattropKind.ADD_ARRAY, {key: packed(Kind.ENTRY, 1)})
    async with volgraph.open(our_afr(pair.remotes, heals=False)) as volume:
        assert (await volume.heal()).split_brain
    assert [(pair.directory / name / "both").read_bytes() for name in ("b0", "b1")] == [b"first", b"other"]


async def test_heal_log_names_objects_by_path(pair: Pair, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "volgraph.afr")
    async with volgraph.open(our_afr(pair.remotes, heals=False)) as volume:
        await volume.mkdir("/d")
        for path in ("/written", "/d/removed"):
            await write_in_place(volume, path, b"old")
        await volume.graph.top.rest()
        pair.bricks[1].kill()
        await wait_for_child(volume, 1, State.DOWN)
        await write_in_place(volume, "/written", b"newer")
        await volume.unlink("/d/removed")
        pair.bricks[1].start()
        await wait_for_child(volume, 1, State.UP)
        await heal(volume)
    assert "overwriting the contents of /written on " in caplog.text
    assert "removing /d/removed on " in caplog.text
