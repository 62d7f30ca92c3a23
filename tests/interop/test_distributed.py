"""Distributed volumes of a GlusterFS cluster: volgraph and a real mount place and find files identically."""

import errno
import os
import random
import shutil
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.gluster.cluster_volumes import mounted
from tests.support.gluster.glusterd import Cluster, Volume
from tests.support.gluster.mounts import errno_of
from tests.support.gluster.trees import fill_shallow, in_child, local_snapshot
from tests.support.put_scenes import check_replacement
from tests.support.status import commands, findings, printed_commands, status
from tests.support.waiting import wait_until
from volgraph.cli.main import main
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Loc
from volgraph.translators import Distribute
from volgraph.translators.cluster.distribute.entry_ops import child_for_new
from volgraph.translators.cluster.distribute.layout import LAYOUT_KEY, LINKTO_KEY

pytestmark = pytest.mark.usefixtures("on_tmpfs")


@pytest.fixture(scope="module")
def three(cluster: Cluster) -> Volume:
    """A volume distributed over three bricks."""
    return cluster.volume("three", bricks=3)


@pytest.fixture(scope="module")
def pairs(cluster: Cluster) -> Volume:
    """A volume distributed over two replica pairs."""
    return cluster.volume("pairs", "replica", "2", bricks=4)


@pytest.mark.parametrize("name", [nightly("three"), "pairs"])
def test_volgraph_and_glusterfs_share_files_on_distributed_volume(
    name: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    volume: Volume = request.getfixturevalue(name)
    (plain := tmp_path / "plain").mkdir()
    in_child(fill_shallow, plain)
    expected = local_snapshot(plain)
    with mounted(volume) as mount, volgraph.open_sync(volume.url) as vol:
        vol.copy_in(plain, "/ours")
        assert in_child(local_snapshot, mount.path / "ours") == expected

        (mount.path / "theirs").mkdir()
        in_child(fill_shallow, mount.path / "theirs")
        vol.copy_out("/theirs", tmp_path / "copy")
        assert local_snapshot(tmp_path / "copy") == expected
        assert sorted(vol.listdir("/")) == sorted(os.listdir(mount.path)) == ["ours", "theirs"]
        for brick in volume.bricks:
            files = [path for path in brick.glob("ours/**/*") if path.is_symlink() or not path.is_dir()]
            assert not [path for path in files if LAYOUT_KEY in os.listxattr(path, follow_symlinks=False)]
        vol.rmtree("/theirs")
        shutil.rmtree(mount.path / "ours")
        assert vol.listdir("/") == os.listdir(mount.path) == []


@pytest.mark.anyio
async def test_put_replaces_file_and_refuses_a_condition(pairs: Volume) -> None:
    async with volgraph.open(pairs.url) as vol:
        await check_replacement(vol, checks_conditions=False)
        await vol.rmtree("/d")


def names_on(brick: Path, directory: str) -> dict[str, str]:
    """Map each entry of a brick's directory to the target of its link file, or to "" for a data file."""
    found = {}
    for path in (brick / directory).iterdir():
        is_link = path.is_file() and path.stat().st_mode & 0o7777 == 0o1000
        found[path.name] = os.getxattr(path, LINKTO_KEY).decode() if is_link else ""
    return found


def test_entry_placement_matches_glusterfs(three: Volume) -> None:
    """Random names, temporary names of rsync, renames and hard links: no brick differs."""
    rng = random.Random(5)
    letters = "abcdefghijklmnopqrstuvwxyz0123456789-_. \u00e9\u00df\u65e5"
    names = ["".join(rng.choices(letters, k=rng.randint(3, 60))) for _ in range(60)]
    names += [".photo.jpg.Xy12zz", ".q.w.e", ".one.two.three"]
    with mounted(three) as mount, volgraph.open_sync(three.url) as vol:
        for directory in ("ours", "theirs"):
            (mount.path / directory).mkdir()
        for brick in three.bricks:
            os.setxattr(brick / "ours", LAYOUT_KEY, os.getxattr(brick / "theirs", LAYOUT_KEY))
        for name in names:
            vol.write_bytes(f"/ours/{name}", b"")
            (mount.path / "theirs" / name).touch()
        for old, new in zip(names[:20], names[10:30], strict=True):
            vol.rename(f"/ours/{old}", f"/ours/{new}")
            os.rename(mount.path / "theirs" / old, mount.path / "theirs" / new)
        for old in names[30:40]:
            vol.link(f"/ours/{old}", f"/ours/{old} too")
            os.link(mount.path / "theirs" / old, mount.path / "theirs" / f"{old} too")
        for name in names[30:35]:
            vol.unlink(f"/ours/{name}")
            os.unlink(mount.path / "theirs" / name)
        for brick in three.bricks:
            assert names_on(brick, "ours") == names_on(brick, "theirs")
        for directory in ("/ours", "/theirs"):
            vol.rmtree(directory)


async def rename_on_one_child(url: str, old: bytes, new: bytes) -> None:
    """Rename a directory on one child only, like a client that dies after the first step."""
    async with volgraph.open(url) as vol:
        top = next(node for node in vol.graph.nodes if isinstance(node, Distribute))
        first = await child_for_new(top.dht, Loc(parent=ROOT_GFID, name=new))
        await first.rename(top.dht.own_call(), Loc(parent=ROOT_GFID, name=old), Loc(parent=ROOT_GFID, name=new))


@pytest.mark.parametrize("accessed", ["old", "new"])
@pytest.mark.parametrize("who", ["this client", "a mount"])
@pytest.mark.parametrize("name", ["three", "pairs"])
def test_half_renamed_directory_loses_no_file(
    name: str, who: str, accessed: str, request: pytest.FixtureRequest
) -> None:
    """A GlusterFS brick creates a second directory with the same gfid on request, which hides the files.

    A mount makes that request when it looks up either name, so volgraph must repair that as well.
    """
    volume: Volume = request.getfixturevalue(name)
    texts = {f"{number}": b"%d" % number for number in range(12)}
    with volgraph.open_sync(volume.url) as vol:
        vol.mkdir("/old")
        for file, text in texts.items():
            vol.write_bytes(f"/old/{file}", text)
    anyio.run(rename_on_one_child, volume.url, b"old", b"new")
    if who == "a mount":
        with mounted(volume) as mount:
            errno_of(os.listdir, mount.path / accessed)
    with volgraph.open_sync(volume.url) as vol:
        if who == "this client":
            assert errno_of(vol.listdir, f"/{accessed}") in (0, errno.ENOENT)
        else:
            for each in vol.listdir("/"):
                errno_of(vol.stat, f"/{each}")
        (left,) = vol.listdir("/")
        assert {file: vol.read_bytes(f"/{left}/{file}") for file in vol.listdir(f"/{left}")} == texts
        vol.rmtree(f"/{left}")
        assert vol.listdir("/") == []


def test_dead_brick_makes_only_its_own_files_unavailable(three: Volume) -> None:
    with mounted(three) as mount, volgraph.open_sync(three.url) as vol:
        for number in range(12):
            vol.write_bytes(f"/{number}", b"text")
        offline = sorted(os.listdir(three.bricks[1]))
        three.kill_brick(1)
        wait_until(lambda: errno_of(vol.listdir, "/") == errno.ENOTCONN, "the listing says that names may be missing")
        for number in range(12):
            expected = errno.ENOTCONN if str(number) in offline else 0
            assert errno_of(vol.read_bytes, f"/{number}") == expected
        made = [name for name in map(chr, range(97, 117)) if errno_of(vol.mkdir, f"/{name}") == 0]
        assert made
        assert all(os.path.isdir(mount.path / name) for name in made)
        vol.write_bytes(f"/{next(str(number) for number in range(12) if str(number) not in offline)}", b"new")

        three.start()
        wait_until(lambda: errno_of(vol.listdir, "/") == 0, "the brick is back")
        assert sorted(vol.listdir("/")) == sorted([*map(str, range(12)), *made])
        assert all(vol.stat(f"/{name}") and (three.bricks[1] / name).is_dir() for name in made)
        wait_until(lambda: sorted(os.listdir(mount.path)) == sorted(vol.listdir("/")), "the mount sees the brick")
        for name in made:
            (mount.path / name / "theirs").touch()
            vol.write_bytes(f"/{name}/ours", b"")
            assert sorted(os.listdir(mount.path / name)) == sorted(vol.listdir(f"/{name}")) == ["ours", "theirs"]


@pytest.mark.nightly
def test_files_stay_usable_during_glusterfs_rebalance(cluster: Cluster) -> None:
    """Files move to the new brick while they are read, written, listed and held open."""
    volume = cluster.volume("grows", bricks=2)
    large = {f"/d/large{number}": bytearray(os.urandom(1 << 20) * 40) for number in range(2)}
    small = {f"/d/{number}": b"%d" % number for number in range(30)}
    names = sorted(path.removeprefix("/d/") for path in large | small)
    with volgraph.open_sync(volume.url) as vol:
        vol.mkdir("/d")
        for path, text in (large | small).items():
            vol.write_bytes(path, bytes(text))
        held = {path: vol.open(path, "rb") for path in large}
        new = volume.bricks[0].with_name("new")
        cluster.gluster("volume", "add-brick", volume.name, f"{cluster.host}:{new}", "force")
        cluster.gluster("volume", "rebalance", volume.name, "fix-layout", "start")
        wait_until(lambda: rebalance_finished(volume), "the layouts are new")
        wait_until(lambda: "grows-client-2" in str(vol.status()), "the new brick is known here")
        cluster.gluster("volume", "rebalance", volume.name, "start", "force")
        turn = 0
        while turn < 3 or not rebalance_finished(volume):
            turn += 1
            assert sorted(vol.listdir("/d")) == names
            for path, text in large.items():
                at, record = turn * 70_000, b"ours %d" % turn
                if turn % 4 == 1:
                    with vol.open(path, "r+b") as file:
                        file.seek(at)
                        file.write(record)
                    text[at : at + len(record)] = record
                held[path].seek(at)
                assert held[path].read(99) == text[at : at + 99]
                assert (vol.stat(path).st_size, vol.stat(path).st_mode) == (len(text), 0o100644)
        with mounted(volume) as mount:
            for path, text in (large | small).items():
                assert vol.read_bytes(path) == text
                assert (mount.path / path[1:]).read_bytes() == text
            assert sorted(os.listdir(mount.path / "d")) == names
        assert os.listdir(new / "d")


def rebalance_finished(volume: Volume) -> bool:
    """Return whether the rebalance has finished. The query fails while the rebalance process is exiting."""
    try:
        return "in progress" not in volume.cluster.gluster("volume", "rebalance", volume.name, "status")
    except RuntimeError as error:
        if "brick op 'Rebalance' failed" not in str(error):
            raise
        return False


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [(), ("replica", "3")])
def test_status_suggests_command_that_restarts_dead_brick(
    cluster: Cluster, kind: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    volume = cluster.volume("dead-copy" if kind else "dead-part", *kind, bricks=3)
    volume.kill_brick(1)
    name = f"{volume.name}-client-1"
    place = f"{cluster.host}:{volume.bricks[1]}"

    health = status(volume.url)
    assert (health.verdict, findings(health)) == ("degraded", [("offline", name)])
    assert place in health.sentence
    assert main(["heal", volume.url]) == (0 if kind else 1)
    command = commands(health)[0].split()
    assert command == ["gluster", "volume", "start", volume.name, "force"]
    assert " ".join(command) in printed_commands(capsys.readouterr().out)

    cluster.gluster(*command[1:])
    wait_until(lambda: len(volume.pids()) == 3, "the brick runs again")
    assert main(["heal", volume.url]) == 0
    assert main(["status", volume.url]) == 0
    assert capsys.readouterr().out.splitlines()[1].startswith("healthy")


def test_fgetxattr_hides_same_internal_xattrs_as_getxattr(three: Volume) -> None:
    """A GlusterFS brick filters only getxattr, but `rsync -X` and `cp -a` use fgetxattr."""
    planted = ("trusted.pgfid.a", "trusted.glusterfs.quota.dirty", *(f"trusted.glusterfs.a.{x}time" for x in "sx"))

    async def check() -> None:
        async with volgraph.open(three.url) as vol:
            await vol.write_bytes("/labelled", b"text")
            await vol.setxattr("/labelled", "trusted.colour", b"red")
            stored = next(brick / "labelled" for brick in three.bricks if (brick / "labelled").exists())
            for key in planted:
                os.setxattr(stored, key, bytes(8))
            top, fd = vol.graph.top, Fd(Gfid(os.getxattr(stored, "trusted.gfid")), os.O_RDONLY)
            await top.open(Call(), Loc(fd.gfid), fd.flags, fd)
            by_path = await top.getxattr(Call(), Loc(fd.gfid), None)
            assert (await top.fgetxattr(Call(), fd, None)).values == by_path.values == {"trusted.colour": b"red"}
            names = next(key for key in os.listxattr(stored) if key.startswith("trusted.gfid2path."))
            for key in (names, "trusted.glusterfs.mdata", planted[-1]):
                with pytest.raises(OSError, check=lambda error: error.errno == errno.ENODATA):
                    await top.fgetxattr(Call(), fd, key)
            top.release(fd)
            await vol.unlink("/labelled")

    anyio.run(check)


@pytest.mark.parametrize("name", ["three", "pairs"])
def test_write_with_append_flag_ignores_offset(name: str, request: pytest.FixtureRequest) -> None:
    """A volgraph mount appends this way. Its offset is only the size that the kernel last saw."""
    volume: Volume = request.getfixturevalue(name)

    async def check() -> None:
        async with volgraph.open(volume.url) as vol:
            await vol.mkdir("/logs")
            await vol.chmod("/logs", 0o777)
            top, gfid = vol.graph.top, Gfid(os.urandom(16))
            logs = (await top.lookup(Call(), Loc(parent=ROOT_GFID, name=b"logs"))).iatt.gfid
            fd, user = Fd(gfid, os.O_RDWR), Call(uid=1000, gid=1000)
            await top.create(user.with_xdata({"gfid-req": gfid}), Loc(parent=logs, name=b"log"), fd.flags, 0o444, 0, fd)
            await top.writev(user, fd, b"a", 0)
            await top.writev(user, fd, b"b", 0, os.O_APPEND)
            await top.writev(Call(), Fd(gfid, os.O_RDWR), b"c", 0, os.O_APPEND)
            await top.writev(user, fd, b"A", 0)
            late = Fd(gfid, os.O_RDWR)
            await top.open(Call(), Loc(gfid), late.flags, late)
            await vol.unlink("/logs/log")
            await top.writev(user, fd, b"d", 0, os.O_APPEND)
            await top.writev(Call(), late, b"e", 4, os.O_APPEND)
            assert bytes((await top.readv(user, fd, 99, 0)).data) == b"Abcde"
            top.release(fd)
            top.release(late)
            await vol.rmdir("/logs")
            removed = [brick / ".glusterfs/unlink" / gfid.text for brick in volume.bricks]
            await anyio.to_thread.run_sync(wait_until, lambda: not any(map(Path.exists, removed)), "every fd is closed")

    anyio.run(check)


@pytest.mark.nightly
def test_directory_quota_is_copied_to_new_brick(cluster: Cluster) -> None:
    volume = cluster.volume("limited", bricks=1)
    with volgraph.open_sync(volume.url) as vol:
        vol.mkdir("/d")
    key, new = "trusted.glusterfs.quota.limit-set.1", volume.bricks[0].with_name("unlimited")
    cluster.gluster("volume", "quota", volume.name, "enable")
    cluster.gluster("volume", "quota", volume.name, "limit-usage", "/d", "2MB")
    cluster.gluster("volume", "add-brick", volume.name, f"{cluster.host}:{new}", "force")

    def has_directory() -> bool:
        main(["ls", f"{volume.url}:/d"])
        return (new / "d").exists()

    wait_until(has_directory, "the new brick has the directory")
    assert os.getxattr(new / "d", key) == os.getxattr(volume.bricks[0] / "d", key)
