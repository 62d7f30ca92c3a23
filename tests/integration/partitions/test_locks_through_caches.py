"""A lock holder sees its predecessor's writes through every translator that keeps state about a file."""

import pytest

import volgraph
from tests.support.commands import command
from tests.support.partitions.cluster import MIRROR, REPLICAS, active_replicas, mirror_spec, volume_block
from tests.support.partitions.cluster import cluster as cluster
from tests.support.partitions.notifications import drop_notifications
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.translators import Memory, Server

BLOCK = 4096
OPTIONS = "strict-writes off", "read-subvolume a", "self-heal-daemon off"
LAYERS = {
    "performance/read-ahead": ["active on"],
    "performance/write-behind": ["active on"],
    "features/shard": [f"shard-block-size {BLOCK}"],
    "features/cipher": ["key-file {root}/key"],
    "cluster/distribute": [],
    "cluster/unify": ["namespace names"],
}


def spec_with(cluster, ports, kind, below):
    spec = mirror_spec(ports, *OPTIONS)
    options = [each.format(root=cluster.root) for each in LAYERS[kind]]
    if kind == "cluster/unify":
        spec += volume_block(
            "names", "protocol/client", [f"remote-host 127.0.0.1:{cluster.namespace_port}", "remote-subvolume names"]
        )
    if not below:
        return spec + volume_block("layer", kind, options, [MIRROR])
    for name in REPLICAS:
        spec = spec.replace(f"volume {name}\n", f"volume remote-{name}\n", 1)
    layers = "".join(volume_block(name, kind, options, [f"remote-{name}"]) for name in REPLICAS)
    return spec.replace(f"volume {MIRROR}\n", f"{layers}volume {MIRROR}\n")


def read_blocks(file, count):
    """Read sequentially, which starts the read-ahead."""
    return b"".join(file.pread(BLOCK, number * BLOCK) for number in range(count))


@pytest.mark.parametrize(
    ("kind", "below"),
    [*((kind, False) for kind in LAYERS), ("performance/read-ahead", True), ("performance/write-behind", True)],
)
def test_lock_holder_sees_writes_that_missed_its_read_replica(cluster, monkeypatch, kind, below):
    drop_notifications(monkeypatch)
    if kind == "features/cipher":
        command("keygen", "key", cwd=cluster.root).check_returncode()
    if kind == "cluster/unify":
        server = Server(
            "server", [Memory("names")], bind_address="127.0.0.1", listen_port=0, auth={"names": ["127.0.0.1"]}
        )
        cluster.enter_context(volgraph.open_sync(server))
        cluster.namespace_port = server.port
    link = cluster.relay("a")
    one, two = (
        cluster.enter_context(volgraph.open_sync(spec_with(cluster, ports, kind, below), wait=HANG_SECONDS))
        for ports in ({**cluster.ports, "a": link.port}, cluster.ports)
    )
    wait_until(lambda: active_replicas(one) == active_replicas(two) == set(REPLICAS))
    one.write_bytes("/f", b"0" * 4 * BLOCK)
    with (
        one.open("/f", "r+") as first,
        one.open("/f", "r+") as writer,
        two.open("/f") as second,
        two.open("/f") as reader,
    ):
        for fill, count in ((b"1", 4), (b"2", 4), (b"3", 6), (b"4", 2), (b"5", 5)):
            with first.lock():
                writer.truncate(count * BLOCK)
                for number in range(count):
                    writer.pwrite(fill * BLOCK, number * BLOCK)
            with second.lock(shared=True):
                assert read_blocks(reader, count) == fill * count * BLOCK
                assert reader.stat().st_size == count * BLOCK
            link.cut()
            wait_until(lambda: "a" not in active_replicas(one))
