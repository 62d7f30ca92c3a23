"""A mirror of three without options, over GlusterFS bricks and beside GlusterFS clients."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command
from tests.support.gluster.our_server import OurServer, our_server
from tests.support.gluster.real_gluster import Gluster, Mount
from tests.support.gluster.volfiles import client_volume, replicate_volfile, volume
from tests.support.rules import BLAME
from tests.support.waiting import wait_until
from volgraph.translators.cluster.afr.mirror.mode import Reason

pytestmark = pytest.mark.usefixtures("on_tmpfs")


def write_spec(directory: Path, remotes: Sequence[tuple[int, str]], options: dict[str, str]) -> Path:
    """Name the replicas as GlusterFS does, so that both use the same changelog keys."""
    clients = {f"mirror-client-{number}": remote for number, remote in enumerate(remotes)}
    text = "".join(client_volume(name, *remote) for name, remote in clients.items())
    (spec := directory / "plain.vol").write_text(text + volume("mirror", "cluster/afr", options, *clients))
    return spec


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[list[OurServer]]:
    with ExitStack() as running:
        yield [running.enter_context(our_server(tmp_path, name)) for name in "abc"]


@pytest.mark.parametrize("theirs", [1, 3])
def test_glusterfs_bricks_select_the_guarded_blame_rules(gluster: Gluster, tmp_path: Path, theirs: int) -> None:
    with ExitStack() as running:
        bricks = [running.enter_context(our_server(tmp_path, f"ours{number}")) for number in range(3 - theirs)]
        bricks += [gluster.brick(f"theirs{number}") for number in range(theirs)]
        spec = write_spec(tmp_path, [brick.remote for brick in bricks], {})
        for before, name in (([], "first"), (["first"], "second")):
            with volgraph.open_sync(spec) as vol:
                mode, health = vol.graph.top.mode, vol.health()
                assert (vol.graph.top.is_strict, mode.is_guarded, mode.strict_reads) == (False, True, True)
                assert mode.obstacle.reason is Reason.FOREIGN
                assert health.verdict == "healthy"
                assert {each.code for each in health.findings} == {"weaker-rules", "no-journal"}
                assert vol.listdir("/") == before
                vol.put(f"/{name}", b"text")
            assert [(brick.directory / name).read_bytes() for brick in bricks] == [b"text"] * 3

        assert_shared_with_glusterfs(gluster, spec, [brick.remote for brick in bricks])


def assert_shared_with_glusterfs(gluster: Gluster, spec: Path, remotes: Sequence[tuple[int, str]]) -> None:
    with volgraph.open_sync(spec) as vol:
        vol.write_text("/ours", "from volgraph")
    mount = gluster.mount("mnt", replicate_volfile(remotes))
    assert (mount.path / "ours").read_text() == "from volgraph"
    (mount.path / "theirs").write_text("from GlusterFS")
    mount.stop()
    with volgraph.open_sync(spec) as vol:
        assert vol.read_text("/theirs") == "from GlusterFS"
        assert vol.heal(verify=True).clean


def test_glusterfs_mounts_new_bricks_with_strict_writes_off(
    servers: list[OurServer], gluster: Gluster, tmp_path: Path
) -> None:
    remotes = [server.remote for server in servers]

    assert_shared_with_glusterfs(gluster, write_spec(tmp_path, remotes, BLAME), remotes)


def test_plain_spec_keeps_bricks_that_glusterfs_used_first(
    servers: list[OurServer], gluster: Gluster, tmp_path: Path
) -> None:
    remotes = [server.remote for server in servers]
    mount = gluster.mount("first", replicate_volfile(remotes))
    (mount.path / "before").write_text("old")

    with volgraph.open_sync(write_spec(tmp_path, remotes, {})) as vol:
        assert (vol.graph.top.is_strict, vol.graph.top.mode.is_guarded) == (False, True)
        assert vol.read_text("/before") == "old"
        vol.write_text("/after", "new")

    assert (mount.path / "after").read_text() == "new"
    mount.stop()


def test_glusterfs_is_refused_by_new_plain_mirror_until_it_is_converted_back(
    servers: list[OurServer], gluster: Gluster, tmp_path: Path
) -> None:
    remotes = [server.remote for server in servers]
    with volgraph.open_sync(write_spec(tmp_path, remotes, {})) as vol:
        assert vol.graph.top.is_strict
        vol.write_text("/f", "text")

    refused = Mount("refused", tmp_path, tmp_path / "refused", replicate_volfile(remotes))
    try:
        refused.launch()
        logs = [tmp_path / f"{server.directory.name}.log" for server in servers]
        wait_until(lambda: all("strict-writes off" in log.read_text() for log in logs), "each server to log the option")
        assert not refused.responds()
    finally:
        refused.stop()

    spec = write_spec(tmp_path, remotes, BLAME)
    command("convert", str(spec)).check_returncode()
    assert_shared_with_glusterfs(gluster, spec, remotes)
