"""A client fetches a volume's spec and its brick ports from glusterd, and follows changes."""

import errno
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise
from pathlib import Path

import anyio
import attrs
import pytest

import volgraph
from tests.support.protocol.authority import Authority
from tests.support.protocol.fake_server import port_reply
from tests.support.protocol.simulated import both_backends
from tests.support.status import health_of
from volgraph.daemon.daemon import log_state_changes
from volgraph.graph import Buffer, Call, Graph, Loc, Seams, State, XattropKind, link
from volgraph.graph.net.base import Connection
from volgraph.graph.status import remedies_of
from volgraph.opening import Opened, fetched
from volgraph.sharing.fingerprint import described, difference
from volgraph.testing.in_place import write_in_place
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.text import SpecWords
from volgraph.translators import Afr, Client, Memory, ReadOnly, Server
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.protocol.spec_watch import bricks_of
from volgraph.translators.protocol.wire import codecs, handshake, rpc
from volgraph.translators.protocol.wire.handshake import Program
from volgraph.translators.protocol.wire.xdr import Reader, Records, opaque
from volgraph.volspec import parse

pytestmark = both_backends

PROGRAMS = (
    Program("GF-DUMP", rpc.DUMP_PROGRAM, 1),
    Program("GlusterD svc cli read-only", rpc.GLUSTERD_PROGRAM, 2),
    Program("Gluster Portmap", rpc.PORTMAP_PROGRAM, 1),
    Program("Gluster Handshake", rpc.HANDSHAKE_PROGRAM, 2),
)
THREE_VOLUMES = bytes.fromhex(
    "00000000000000000000000000000055000000040000000500000002636f756e740033000000000700000007766f6c756d6532007068"
    "6f746f73000000000700000004766f6c756d6531006f7074000000000700000006766f6c756d653000657665727900000000"
)
"""Recorded from glusterd 10.3."""
NO_VOLUME = bytes(12) + opaque(codecs.encode_old({"count": 0}))
LIST_CALL = bytes.fromhex("0012e5bf0000000200000021")


@attrs.define(eq=False)
class Glusterd:
    """A fake glusterd. Like the real one, it returns no spec unless the client states its op-versions."""

    connection: Connection
    volumes: bytes
    denies: bool
    specs: dict[bytes, str]
    brick_port: int = 0
    _records: Records = attrs.field(factory=Records)

    def received(self, data: Buffer) -> None:
        for record in self._records.feed(data):
            reader = Reader(record)
            header = rpc.parse_call(reader)
            if self.denies:
                self.connection.send((rpc.denied(header.xid),))
                continue
            reply = self._answer(header, reader, bytes(record))
            self.connection.send((rpc.reply(header.xid, len(reply)) + reply,))

    def _answer(self, header: rpc.CallHeader, reader: Reader, record: bytes) -> bytes:
        if header.program == rpc.DUMP_PROGRAM:
            return handshake.dump_reply(PROGRAMS)
        if header.program == rpc.PORTMAP_PROGRAM:
            return port_reply(0 if self.brick_port else -1, 0, self.brick_port)
        if header.program == rpc.GLUSTERD_PROGRAM:
            assert record[12:24] == LIST_CALL
            return self.volumes
        reader.word()
        key, asked = reader.opaque(100), codecs.decode_old(reader.opaque(1000))
        if int(codecs.old_text(asked, "max-op-version") or 1) < 30800 or "min-op-version" not in asked:
            return handshake.getspec_failure(errno.EOPNOTSUPP)
        if key not in self.specs:
            return handshake.getspec_failure(errno.ENOENT)
        return handshake.getspec_reply(self.specs[key])

    def notify_spec_change(self) -> None:
        callback = rpc.plain_call(1, rpc.CALLBACK_PROGRAM, 1, handshake.SPEC_CHANGED, b"", rpc.AUTH_NULL)
        self.connection.send((callback,))

    def drained(self) -> None:
        pass

    def lost(self, error: OSError | None) -> None:
        pass


SPEC = """volume photos-client-0
    type protocol/client
    option remote-host server
    option remote-subvolume /bricks/photos
end-volume
volume photos-replicate-0
    type cluster/replicate
    subvolumes photos-client-0
end-volume
"""


def with_glusterd(
    test: Callable[[SimNetwork], Awaitable[None]], backend: str, volumes: bytes = THREE_VOLUMES, denies: bool = False
) -> None:
    async def main() -> None:
        network = SimNetwork(1)
        specs = {b"photos": SPEC}
        await network.at("server").listen("*", 24007, lambda connection: Glusterd(connection, volumes, denies, specs))
        await test(network)

    run(main, 1, backend)


@pytest.mark.parametrize(
    ("volumes", "key", "message"),
    [
        (THREE_VOLUMES, "photoz", "its volumes are: every, opt, photos"),
        (THREE_VOLUMES, "opt/a/b", "for a path in the volume opt, write opt:/a/b"),
        (NO_VOLUME, "photoz", "it has no volumes yet"),
    ],
)
def test_unknown_volume_error_lists_existing_volumes(backend: str, volumes: bytes, key: str, message: str) -> None:
    async def test(network: SimNetwork) -> None:
        with pytest.raises(FileNotFoundError) as caught:
            async with volgraph.open(f"gluster://server/{key}", seams=Seams(network=network.at("client"))):
                pass
        assert [remedy.purpose for remedy in remedies_of(caught.value)] == [message]

    with_glusterd(test, backend, volumes)


def test_stopped_brick_error_suggests_volume_start(backend: str) -> None:
    async def test(network: SimNetwork) -> None:
        with pytest.raises(OSError, match="photos-client-0: ") as caught:
            async with volgraph.open("gluster://server/photos", seams=Seams(network=network.at("client"))):
                pass
        assert caught.value.errno == errno.ENOTCONN
        assert "photos-client-0: server:/bricks/photos: " in str(caught.value)
        assert remedies_of(caught.value)[0].argv == ("gluster", "volume", "start", "photos", "force")

    with_glusterd(test, backend)


def test_denial_by_glusterd_suggests_allow_insecure(backend: str) -> None:
    async def test(network: SimNetwork) -> None:
        text = "`option rpc-auth-allow-insecure on` to glusterd.vol"
        with pytest.raises(PermissionError, match=text):
            async with volgraph.open("gluster://server/photos", seams=Seams(network=network.at("client"))):
                pass
        client = Client("far", remote_host="server", remote_port=24007, remote_subvolume="b")
        async with Graph(client, simulated(1, "client", network)) as graph:
            await graph.heard_from_top(5)
            assert client.state is State.DOWN
            assert client.down_reason.startswith("server:24007: ")
            assert text in client.diagnose()[0].remedies[0].purpose

    with_glusterd(test, backend, denies=True)


def test_denials_by_bricks_share_one_allow_insecure_hint(backend: str) -> None:
    async def main() -> None:
        network = SimNetwork(1)
        names = [f"photos-client-{number}" for number in range(3)]
        spec = "".join(
            f"volume {name}\n type protocol/client\n option remote-host server\n"
            f" option remote-subvolume /bricks/{name}\nend-volume\n"
            for name in names
        )
        spec += f"volume photos-dht\n type cluster/distribute\n subvolumes {' '.join(names)}\nend-volume\n"
        specs = {b"photos": spec}
        server = network.at("server")
        await server.listen("*", 24007, lambda link: Glusterd(link, THREE_VOLUMES, False, specs, 49152))
        await server.listen("*", 49152, lambda link: Glusterd(link, THREE_VOLUMES, True, {}))
        with pytest.raises(OSError, match="is not up") as caught:
            async with volgraph.open("gluster://server/photos", seams=Seams(network=network.at("client"))):
                pass
        message = str(caught.value)
        commands = [" ".join(remedy.argv) for remedy in remedies_of(caught.value) if remedy.argv]
        assert commands == ["gluster volume set photos server.allow-insecure on"]
        assert message.count("1024") == 1, "the reason, which is about ports below 1024, is stated once"
        assert all(f"{name} (server:/bricks/{name})" in message for name in names)

    run(main, 1, backend)


def test_fetched_spec_disables_known_children(backend: str) -> None:
    """Otherwise afr could not start while a brick is down, and would quarantine those that glusterd adds."""

    async def test(network: SimNetwork) -> None:
        spec = await fetched("gluster://server/photos", 5, seams=Seams(network=network.at("client")))
        assert spec.volumes["photos-replicate-0"].option_map["known-children"] == "off"
        assert not link(spec).find(Afr)[0].known_children

    with_glusterd(test, backend)


def brick_of(number: int) -> str:
    return f"""volume photos-client-{number}
    type protocol/client
    option remote-host server
    option remote-port {5000 + number}
    option remote-subvolume brick{number}
end-volume
"""


def mirror_of(*numbers: int, **options: str) -> str:
    clients = " ".join(f"photos-client-{number}" for number in numbers)
    text = "".join(f"    option {key.replace('_', '-')} {value}\n" for key, value in options.items())
    return (
        "".join(map(brick_of, numbers))
        + f"volume photos-replicate-0\n    type cluster/replicate\n{text}    subvolumes {clients}\nend-volume\n"
    )


class Cluster:
    """A simulated glusterd, and bricks that volgraph serves."""

    def __init__(self) -> None:
        self.network, self.specs = SimNetwork(1), {b"photos": mirror_of(0, 1)}
        self.connections: list[Glusterd] = []
        self.seams = Seams(network=self.network.at("client"))
        self.bricks = [Memory(f"brick{number}") for number in range(3)]

    @asynccontextmanager
    async def running(self, *numbers: int) -> AsyncIterator[None]:
        def accept(connection: Connection) -> Glusterd:
            self.connections.append(Glusterd(connection, NO_VOLUME, False, self.specs))
            return self.connections[-1]

        await self.network.at("server").listen("*", 24007, accept)
        async with AsyncExitStack() as stack:
            for number in numbers:
                await stack.enter_async_context(self.serving(number))
            yield

    def serving(self, number: int) -> Graph:
        brick = self.bricks[number]
        server = Server(f"server{number}", [brick], listen_port=5000 + number, auth={brick.name: "*"})
        return Graph(server, Seams(network=self.network.at("server")))

    def change(self, spec: str) -> None:
        self.specs[b"photos"] = spec
        self.connections[-1].notify_spec_change()

    def opened(self) -> Opened:
        return volgraph.open("gluster://server/photos", seams=Seams(network=self.network.at("client")))

    async def saved(self) -> Callable[..., Opened]:
        """Save the current spec, and return a function that opens it."""
        text = (await fetched("gluster://server/photos", 5, seams=self.seams)).to_vol()
        return lambda edit=str: volgraph.open(edit(text), seams=self.seams)

    def names(self, number: int) -> set[str]:
        return {path.strip("/") for path in self.bricks[number].image()} - {""}


def on_simulated_time(test: Callable[[Cluster], Awaitable[None]], backend: str) -> None:
    run(lambda: test(Cluster()), 1, backend)


@pytest.mark.slow
def test_added_brick_becomes_active_and_open_files_keep_locks(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1, 2), cluster.opened() as volume, cluster.opened() as other:
            await volume.write_bytes("/before", b"1")
            file = await volume.open("/before", "r+")
            async with file.lock(), await other.open("/before", "r+") as second:
                await anyio.sleep(2)
                for glusterd in cluster.connections:
                    cluster.specs[b"photos"] = mirror_of(0, 1, 2)
                    glusterd.notify_spec_change()
                await anyio.sleep(0.01)
                await volume.write_bytes("/after", b"1")
                assert "after" in cluster.names(2)
                await file.pwrite(b"2", 0)
                assert await file.pread(9, 0) == b"2"
                with pytest.raises(BlockingIOError):
                    async with second.lock(wait=False):
                        pass
            await file.close()
            assert await volume.read_bytes("/before") == b"2"
            assert len(volume.graph.find(Client)) == 3
            assert sorted(await volume.listdir("/")) == ["after", "before"]

    on_simulated_time(test, backend)


@pytest.mark.slow
def test_profile_follows_an_added_brick(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1, 2), cluster.opened() as volume:
            with volume.profile() as profile:
                await volume.symlink("x", "/before")
                await volume.unlink("/before")
                cluster.change(mirror_of(0, 1, 2))
                await anyio.sleep(5)
                await volume.symlink("x", "/after")
            assert [profile.snapshot()[each.name]["symlink"].calls for each in volume.graph.find(Client)] == [2, 2, 1]

    on_simulated_time(test, backend)


def test_no_outage_is_logged_when_a_brick_is_added(backend: str, caplog: pytest.LogCaptureFixture) -> None:
    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1, 2), cluster.opened() as volume:
            volume.graph.tasks.start_daemon(log_state_changes(volume.graph, SpecWords("m.vol")))
            await anyio.sleep(2)
            cluster.change(mirror_of(0, 1, 2))
            await anyio.sleep(10)
            volume.graph.node_changed()
            await anyio.sleep(1)
            assert len(volume.graph.find(Client)) == 3
            assert "is down" not in caplog.text

    on_simulated_time(test, backend)


@pytest.mark.slow
def test_saved_spec_is_refreshed_at_open(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1, 2):
            opened = await cluster.saved()
            async with opened() as volume:
                await volume.write_bytes("/before", b"1")
            cluster.specs[b"photos"] = mirror_of(0, 1, 2)
            async with opened() as volume:
                assert len(volume.graph.find(Client)) == 3
                await volume.write_bytes("/after", b"1")
            assert cluster.names(2) >= {"after"}

    on_simulated_time(test, backend)


def test_saved_spec_fails_fast_if_new_bricks_are_unreachable(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1):
            opened = await cluster.saved()
            cluster.specs[b"photos"] = mirror_of(2)
            began = anyio.current_time()
            with pytest.raises(OSError, match=r"not up.*new bricks \(photos-client-2\) that cannot be used yet"):
                async with opened():
                    pass
            assert anyio.current_time() - began < 5

    on_simulated_time(test, backend)


def test_saved_spec_falls_back_to_glusterd_on_brick_hosts(backend: str) -> None:
    def from_other_server(text: str) -> str:
        bricks, _, watch = text.rpartition("remote-host server")
        return f"{bricks}remote-host gone{watch}"

    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1, 2):
            opened = await cluster.saved()
            cluster.specs[b"photos"] = mirror_of(0, 1, 2)
            async with opened(from_other_server) as volume:
                assert len(volume.graph.find(Client)) == 3
            del cluster.specs[b"photos"]
            with pytest.raises(
                OSError, match=r"no glusterd reports the current bricks of photos \(gone: .*; server: no volume"
            ):
                async with opened(from_other_server):
                    pass

    on_simulated_time(test, backend)


LOCAL_COPY = """volume local
    type storage/memory
end-volume
volume both
    type cluster/afr
    option self-heal-daemon off
    option quorum-type none
    subvolumes local photos-replicate-0-watched
end-volume
"""


@pytest.mark.slow
def test_outer_mirror_reports_changes_by_other_cluster_clients(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1), cluster.opened() as other:
            opened = await cluster.saved()
            async with opened(lambda text: text + LOCAL_COPY) as mirror:
                for name in ("edited", "shortened", "removed", "left"):
                    await mirror.write_bytes(f"/{name}", b"old")
                    await mirror.utime(f"/{name}", (1e9, 1e9))
                await anyio.sleep(60)
                await write_in_place(other, "/edited", b"new")
                await write_in_place(other, "/shortened", b"o")
                await other.unlink("/removed")
                await anyio.sleep(60)
                assert await mirror.read_bytes("/edited") == b"new"
                mirror.graph.top.healer.wake()
                await anyio.sleep(60)
                assert not await other.exists("/removed"), "it would be restored without any report"

                report = await mirror.heal()
                assert sorted(item.path for item in report.split_brain) == [b"/edited", b"/shortened"]
                assert await other.read_bytes("/shortened") == b"o"
                assert [each.path for item in report.items for each in item.came_back] == [b"removed"]

    on_simulated_time(test, backend)


@pytest.mark.slow
def test_outer_mirror_heals_blamed_file_created_by_other_client(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1), cluster.opened() as other:
            opened = await cluster.saved()
            async with opened(lambda text: text + LOCAL_COPY) as mirror:
                await other.mkdir("/d")
                await other.write_bytes("/d/f", b"1")
                await anyio.sleep(60)
                afr, file = mirror.graph.top, Loc(cluster.bricks[0].image()["/d/f"].gfid)
                missed = afr.replicas.keys.blame([0], [Kind.DATA]).values
                await afr.children[1].xattrop(Call(pid=-1), file, XattropKind.ADD_ARRAY, missed)

                assert (await mirror.heal()).clean
                assert afr.children[0].image()["/d/f"].content == b"1"

    on_simulated_time(test, backend)


def test_volume_identity_is_unchanged_by_added_brick(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1, 2):
            text = (await fetched("gluster://server/photos", 5, seams=cluster.seams)).to_vol()
            cluster.specs[b"photos"] = mirror_of(0, 1, 2)
            async with volgraph.open(text, seams=cluster.seams) as volume:
                there = described(volume.graph.top)
        assert difference(described(link(parse(text)).top), there) == ""
        other = text.replace("volfile-id photos", "volfile-id music")
        assert "volfile-id photos in that spec" in difference(described(link(parse(other)).top), there)

    on_simulated_time(test, backend)


@pytest.mark.slow
def test_outer_mirror_health_names_offline_cluster_brick(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        cluster.specs[b"photos"] = mirror_of(0, 1).replace("cluster/replicate", "cluster/distribute")
        async with cluster.running(0), AsyncExitStack() as second:
            await second.enter_async_context(cluster.serving(1))
            opened = await cluster.saved()
            async with opened(lambda text: text + LOCAL_COPY) as mirror:
                await mirror.write_bytes("/file", b"1")
            await second.aclose()
            async with opened(lambda text: text + LOCAL_COPY) as mirror:
                assert "photos-client-1 is offline" in (await health_of(mirror.graph)).sentence
                assert not (await mirror.pending()).failed

    on_simulated_time(test, backend)


@pytest.mark.slow
def test_outer_mirror_lists_reachable_files_of_partly_offline_cluster(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        async def second_brick() -> None:
            async with cluster.serving(1):
                await anyio.sleep(60)

        cluster.specs[b"photos"] = mirror_of(0, 1).replace("cluster/replicate", "cluster/distribute")
        async with cluster.running(0), anyio.create_task_group() as tasks:
            tasks.start_soon(second_brick)
            await anyio.sleep(1)
            opened = await cluster.saved()
            async with opened(lambda text: text + LOCAL_COPY) as mirror, cluster.opened() as other:
                for number in range(8):
                    await mirror.write_bytes(f"/old {number}", b"1")
                    await other.write_bytes(f"/new {number}", b"1")
                await anyio.sleep(120)
                await mirror.unlink(min(name for name in cluster.names(1) if "old" in name))
                in_reach = {name for name in cluster.names(0) if "new" in name}
                assert in_reach
                assert in_reach <= set(await mirror.listdir("/"))

    on_simulated_time(test, backend)


@pytest.mark.slow
def test_background_heal_logs_restored_entries(backend: str, caplog: pytest.LogCaptureFixture) -> None:
    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1), cluster.opened() as other:
            opened = await cluster.saved()
            async with opened(lambda text: text + LOCAL_COPY.replace("daemon off", "daemon on")) as mirror:
                await mirror.write_bytes("/removed", b"1")
                await anyio.sleep(60)
                await other.unlink("/removed")
                await anyio.sleep(60)
                await mirror.listdir("/")
                await anyio.sleep(60)
                assert await other.exists("/removed")
                assert "both: in /, the heal restored 'removed'" in caplog.text

    on_simulated_time(test, backend)


@pytest.mark.slow
def test_client_follows_successive_brick_removals_and_additions(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1, 2), cluster.opened() as volume:
            await anyio.sleep(2)
            for number, spec in enumerate((mirror_of(0), mirror_of(0, 2), mirror_of(0, 1, 2))):
                cluster.change(spec)
                await anyio.sleep(1)
                await volume.write_bytes(f"/{number}", b"1")
            assert [f"{number}" in cluster.names(0) for number in range(3)] == [True] * 3
            assert "0" not in cluster.names(1) | cluster.names(2)
            assert "1" in cluster.names(2)

    on_simulated_time(test, backend)


def test_volume_is_read_only_until_new_brick_is_reachable(backend: str) -> None:
    """The replicas that this client knows would not blame the new one for missed changes."""

    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1), cluster.opened() as volume:
            await volume.write_bytes("/before", b"1")
            await anyio.sleep(2)
            cluster.change(mirror_of(2))
            await anyio.sleep(1)
            with pytest.raises(OSError, match=r"new bricks \(photos-client-2\) that cannot be used yet") as caught:
                await volume.write_bytes("/after", b"1")
            assert caught.value.errno == errno.EROFS
            assert await volume.read_bytes("/before") == b"1"
            async with cluster.serving(2):
                await anyio.sleep(60)
                await volume.write_bytes("/after", b"1")
                assert cluster.names(2) == {"after"}

    on_simulated_time(test, backend)


def test_failed_spec_change_is_retried(backend: str, tmp_path: Path) -> None:
    """The administrator turns TLS on before this machine has its certificates."""

    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1, 2), cluster.opened() as volume:
            await anyio.sleep(2)
            files = (f"{each} {tmp_path.as_posix()}/{each}" for each in ("ca-list", "own-cert", "private-key"))
            missing = "".join(f"    option transport.socket.ssl-{each}\n" for each in ("enabled on", *files))
            spec = mirror_of(0, 1, 2)
            cluster.change(spec.replace("    option remote-port", missing + "    option remote-port"))
            await anyio.sleep(1)
            with pytest.raises(OSError, match=r"photos-client-2.*No such file or directory: .*/ca"):
                await volume.mkdir("/d")
            cluster.specs[b"photos"] = spec
            await anyio.sleep(15)
            await volume.mkdir("/d")
            assert "d" in cluster.names(2)

    on_simulated_time(test, backend)


def test_irrelevant_spec_change_does_not_rebuild_graph(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1), cluster.opened() as volume:
            await anyio.sleep(2)
            before = volume.graph.find(Afr)
            top = "volume photos\n    type performance/quick-read\n    subvolumes photos-replicate-0\nend-volume\n"
            cluster.change(mirror_of(0, 1) + top)
            await anyio.sleep(1)
            assert volume.graph.find(Afr) == before
            cluster.change(mirror_of(0, 1, quorum_type="fixed", quorum_count="2") + top)
            await anyio.sleep(1)
            assert [afr.quorum_count for afr in volume.graph.find(Afr)] == [2]

    on_simulated_time(test, backend)


def test_changed_spec_may_not_use_local_storage(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        async with cluster.running(0, 1), cluster.opened() as volume:
            await anyio.sleep(2)
            cluster.change("volume own\n    type storage/posix\n    option directory /srv\nend-volume\n")
            await anyio.sleep(1)
            with pytest.raises(OSError, match="a fetched spec may not use storage/posix"):
                await volume.mkdir("/d")

    on_simulated_time(test, backend)


@pytest.mark.slow
def test_tls_brick_is_found_through_plaintext_portmap(backend: str, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    authority.issue("server", "DNS:server")
    authority.issue("client")

    def fields(name: str) -> dict[str, object]:
        options = authority.options(name)
        return {f"ssl_{key.replace('-', '_')}": value for key, value in options.items()} | {"ssl_enabled": True}

    async def test(cluster: Cluster) -> None:
        def accept(connection: Connection) -> Glusterd:
            return Glusterd(connection, NO_VOLUME, False, {}, 5000)

        tls = {"auth": {"brick0": "*"}, **fields("server")}
        glusterd = await cluster.network.at("server").listen("*", 24007, accept)
        server = Server("server", [cluster.bricks[0]], listen_port=5000, **tls)
        alone = Server("alone", [Memory("brick0")], listen_port=24007, **tls)
        seams = simulated(1, "client", cluster.network)
        async with Graph(server, simulated(1, "server", cluster.network)):
            far = Client("far", remote_host="server", remote_subvolume="brick0", **fields("client"))
            async with volgraph.open(far, seams=seams) as volume:
                await volume.mkdir("/d")
            assert cluster.names(0) == {"d"}
        glusterd.close()
        async with Graph(alone, simulated(1, "server", cluster.network)):
            far = Client("far", remote_host="server", remote_subvolume="brick0", **fields("client"))
            async with volgraph.open(far, seams=simulated(1, "client", cluster.network)) as volume:
                await volume.mkdir("/e")

    on_simulated_time(test, backend)


@pytest.mark.slow
def test_read_only_volume_is_reported_with_gluster_command(backend: str) -> None:
    async def test(cluster: Cluster) -> None:
        cluster.bricks = [ReadOnly(f"brick{number}", [Memory("disk")], read_only=number != 2) for number in range(3)]
        cluster.specs[b"photos"] = mirror_of(0, 1)
        async with cluster.running(0, 1, 2):
            async with cluster.opened() as volume:
                await anyio.sleep(5)  # until the first heal sweep has finished
                found = await health_of(volume.graph)
            command = "gluster volume set photos features.read-only off"
            assert [each.code for each in found.findings] == ["volume-read-only"]
            assert [each.line for each in found.commands] == [command]

            cluster.specs[b"photos"] = mirror_of(0, 1, 2)  # one brick is writable now, so the others are faulty
            async with cluster.opened() as volume:
                assert "volume-read-only" not in [each.code for each in (await health_of(volume.graph)).findings]

    on_simulated_time(test, backend)


def test_ignored_options_in_fetched_spec_cause_no_warning(backend: str) -> None:
    """The user cannot change them. In the user's own spec, the same options do cause warnings."""

    async def test(cluster: Cluster) -> None:
        cache = "volume photos\n type performance/md-cache\n option cache-size 1\n subvolumes photos-replicate-0\n"
        cluster.specs[b"photos"] = mirror_of(0, 1, 2, use_compound_fops="off") + cache + "end-volume\n"
        async with cluster.running():
            spec = await fetched("gluster://server/photos", 5, seams=Seams(network=cluster.network.at("client")))
        assert link(spec).warnings == link(parse(spec.to_vol())).warnings == []
        assert len(link(parse(cluster.specs[b"photos"])).warnings) == 3

    on_simulated_time(test, backend)


def test_bricks_are_found_below_readdir_ahead(backend: str) -> None:
    """`performance.parallel-readdir` puts one between them and the distribute."""
    cache = "volume photos-readdir-ahead-0\n type performance/readdir-ahead\n subvolumes photos-client-0\nend-volume\n"
    parts = (
        "volume photos-dht\n type cluster/distribute\n subvolumes photos-readdir-ahead-0 photos-client-1\nend-volume\n"
    )
    assert sorted(bricks_of(parse(brick_of(0) + brick_of(1) + cache + parts))) == ["photos-client-0", "photos-client-1"]


def test_access_denied_by_brick_suggests_auth_allow(backend: str) -> None:
    async def main() -> None:
        network = SimNetwork(1)
        server = Server(
            "server", [Memory("brick")], listen_port=49152, auth_login={"brick": "u"}, auth_password={"u": "p"}
        )
        await network.at("server").listen("*", 24007, lambda link: Glusterd(link, NO_VOLUME, False, {}, 49152))
        client = Client("photos-client-0", remote_host="server", remote_subvolume="brick")
        async with Graph(server, Seams(network=network.at("server"))), Graph(client, simulated(1, "client", network)):
            await client.graph.heard_from_top(10)
            (problem,) = client.diagnose()
            assert problem.code == "access-denied"
            assert problem.remedies[0].argv == ("gluster", "volume", "set", "photos", "auth.allow", "LIST")

    run(main, 1, backend)


def test_refused_client_retries_with_backoff(backend: str) -> None:
    """An administrator may fix `auth.allow` while the brick runs."""

    async def main() -> None:
        network = SimNetwork(1)
        server = Server(
            "server", [Memory("brick")], listen_port=49152, auth_login={"brick": "u"}, auth_password={"u": "p"}
        )
        asked: list[float] = []

        def accept(link: Connection) -> Glusterd:
            asked.append(anyio.current_time())
            return Glusterd(link, NO_VOLUME, False, {}, 49152)

        await network.at("server").listen("*", 24007, accept)
        client = Client("photos-client-0", remote_host="server", remote_subvolume="brick")
        async with Graph(server, Seams(network=network.at("server"))), Graph(client, simulated(1, "client", network)):
            await anyio.sleep(300)
        pauses = [round(later - earlier) for earlier, later in pairwise(asked)]
        assert pauses[0] == round(client.reconnect_interval)
        assert pauses[-2:] == [60, 60]

    run(main, 1, backend)
