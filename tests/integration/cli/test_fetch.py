"""gluster://HOST[:PORT]/ID: a volume whose spec comes from a server."""

import errno
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import anyio
import pytest
from anyio.from_thread import start_blocking_portal

import volgraph
from tests.support.waiting import HANG_SECONDS
from volgraph import Graph, Seams, SpecError
from volgraph.cli.common import VolumePath, any_path
from volgraph.cli.main import main
from volgraph.opening import address_of
from volgraph.testing.runtime.network import SimNetwork
from volgraph.translators import Memory, Server

CLIENT = """volume far
  type protocol/client
  option remote-host {host}
  option remote-port {port}
  option remote-subvolume brick
end-volume
volume threads
  type performance/io-threads
  subvolumes far
end-volume
"""
POSIX = "volume p\n  type storage/posix\n  option directory /srv/p\nend-volume\n"


def server(directory: Path, host: str, port: int) -> Server:
    (directory / "client.vol").write_text(CLIENT.format(host=host, port=port))
    (directory / "posix.vol").write_text(POSIX)
    (directory / "broken.vol").write_text("volume p\n  type storage/posx\nend-volume\n")
    files = {name: str(directory / f"{name}.vol") for name in ("posix", "broken")}
    return Server(
        "server",
        (Memory("brick"),),
        listen_port=port,
        auth={"brick": "*"},
        volume_filename=str(directory / "client.vol"),
        volume_filenames=files,
    )


@pytest.fixture
async def network(tmp_path: Path, anyio_backend: str) -> AsyncIterator[SimNetwork]:
    network = SimNetwork(seed=1, delay=(0.0, 0.0))
    async with Graph(server(tmp_path, "server", 24007), Seams(network=network.at("server"))):
        yield network


@pytest.mark.parametrize("url", ["gluster://server/any", "gluster://server"])
def test_load_refuses_gluster_url_with_a_hint(url: str) -> None:
    with pytest.raises(SpecError) as caught:
        volgraph.load(url)

    assert str(caught.value) == (
        f"{url}: load reads a file, and this spec is handed out by a server\n"
        "  hint: volgraph.open takes it as it is; for a file of it: volgraph show URL --format vol >FILE"
    )


@pytest.mark.anyio
@pytest.mark.parametrize("url", ["gluster://server/any", "gluster://server:24007/any/other"])
async def test_volume_opens_from_fetched_spec(network: SimNetwork, url: str) -> None:
    async with volgraph.open(url, seams=Seams(network=network.at("client"))) as vol:
        await vol.write_bytes("/f", b"text")
        assert await vol.read_bytes("/f") == b"text"
        assert [node.name for node in vol.graph.nodes] == ["far", "threads"]
    async with volgraph.open(url, top="far", seams=Seams(network=network.at("client"))) as vol:
        assert await vol.listdir("/") == ["f"]


@pytest.mark.anyio
async def test_fetched_spec_may_not_use_local_directories(network: SimNetwork) -> None:
    with pytest.raises(SpecError, match=r"gluster://server/posix:2:8: a fetched spec may not use storage/posix"):
        async with volgraph.open("gluster://server/posix", seams=Seams(network=network.at("client"))):
            pass


@pytest.mark.anyio
async def test_fetched_spec_may_not_use_cloud_credentials(network: SimNetwork, tmp_path: Path) -> None:
    with (tmp_path / "client.vol").open("a") as spec:
        spec.write("volume copy\n type features/follow\n subvolumes far\nend-volume\n")
    with pytest.raises(SpecError, match=r"a fetched spec may not use features/follow"):
        async with volgraph.open("gluster://server/any", seams=Seams(network=network.at("client"))):
            pass


@pytest.mark.anyio
async def test_fetched_spec_error_has_url_and_location(network: SimNetwork) -> None:
    with pytest.raises(SpecError, match=r"gluster://server/broken:2:8: unknown type 'storage/posx'"):
        async with volgraph.open("gluster://server/broken", seams=Seams(network=network.at("client"))):
            pass


@pytest.mark.both_loops
@pytest.mark.anyio
async def test_unreachable_spec_server_error_carries_the_url(network: SimNetwork) -> None:
    with anyio.fail_after(HANG_SECONDS), pytest.raises(OSError) as caught:
        async with volgraph.open("gluster://elsewhere/any", wait=0.5, seams=Seams(network=network.at("client"))):
            pass

    assert caught.value.filename == "gluster://elsewhere/any"
    assert caught.value.errno


@pytest.mark.anyio
async def test_missing_spec_on_server_hints_at_volume_filename_option(anyio_backend: str) -> None:
    network = SimNetwork(seed=1, delay=(0.0, 0.0))
    top = Server("server", (Memory("brick"),), listen_port=24007, auth={"brick": "*"})
    async with Graph(top, Seams(network=network.at("server"))):
        with pytest.raises(FileNotFoundError, match=r"no spec with the id any.*\nhint: .*volume-filename"):
            async with volgraph.open("gluster://server/any", seams=Seams(network=network.at("client"))):
                pass


def test_gluster_url_parses_into_host_port_and_id() -> None:
    assert address_of("gluster://host/vol") == ("host", 24007, "vol")
    assert address_of("gluster://10.0.0.1:1/a/b") == ("10.0.0.1", 1, "a/b")
    assert address_of("gluster://host/vol/") == ("host", 24007, "vol")
    assert address_of("gluster://[fe80::1]:24008/v") == ("fe80::1", 24008, "v")
    for wrong in (
        "gluster://",
        "gluster://host",
        "gluster://host/",
        "gluster://h:0/v",
        "gluster://h:65536/v",
        "gluster:///v",
    ):
        with pytest.raises(OSError) as caught:
            address_of(wrong)
        assert (caught.value.errno, caught.value.filename) == (errno.EINVAL, wrong)


def test_url_with_file_path_is_refused_with_volume_url_hint() -> None:
    with pytest.raises(OSError, match=r"For the volume write gluster://host:1/vol\b") as caught:
        address_of("gluster://host:1/vol:/a")
    assert caught.value.errno == errno.EINVAL


@pytest.mark.parametrize("text", ["nas:/photos", "nas:photos"])
def test_mount_style_address_suggests_gluster_url(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["status", text]) == 1
    assert capsys.readouterr().err == f"volgraph: {text}: No such spec (is gluster://nas/photos meant?)\n"


def test_volume_path_is_split_from_gluster_url() -> None:
    assert any_path("gluster://host/vol:/a:/b") == VolumePath("gluster://host/vol", "/a:/b")
    assert any_path("gluster://host:24007/vol:/") == VolumePath("gluster://host:24007/vol", "/")
    assert any_path("gluster://host/vol") == "gluster://host/vol"


# --- the command line, over real sockets -----------------------------------------------------------------------------


@pytest.fixture
def url(tmp_path: Path) -> Iterator[str]:
    top = server(tmp_path, "127.0.0.1", 0)
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(Graph(top)):
        (tmp_path / "client.vol").write_text(CLIENT.format(host="127.0.0.1", port=top.port))
        yield f"gluster://127.0.0.1:{top.port}/any"


def test_commands_accept_gluster_url_as_spec(url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "f").write_text("some text\n")

    for command in (["cp", str(tmp_path / "f"), f"{url}:/f"], ["cat", f"{url}:/f"], ["ls", url], ["ls", f"{url}:/f"]):
        assert main(command) == 0
    assert capsys.readouterr() == ("some text\nf\n/f\n", "")
    assert main(["show", url]) == 0
    assert capsys.readouterr().out.startswith("threads (performance/io-threads)\n")
    assert main(["show", "--format", "vol", url]) == main(["status", f"{url}:/"]) == main(["check", url]) == 0
    assert f"{url}: ok, 2 volumes, top threads\n" in capsys.readouterr().out
    assert main(["ls", url.replace("/any", "/posix")]) == 1
    assert "a fetched spec may not use storage/posix" in capsys.readouterr().err


def test_invalid_or_unreachable_url_is_reported_in_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["ls", "gluster://host"]) == 1
    assert (
        capsys.readouterr().err
        == "volgraph: gluster://host: Not the address of a spec: write gluster://HOST[:PORT]/ID\n"
    )
    with socket.socket() as reserved:  # bound but not listening, so connections are refused
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        url = f"gluster://127.0.0.1:{port}/v"
        assert main(["check", url]) == 1
    assert capsys.readouterr().err == (
        f"volgraph: {url}: Connection refused: no glusterd or volgraph server listens on port {port}\n"
    )
