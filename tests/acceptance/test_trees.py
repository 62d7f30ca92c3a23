"""Operating a tree whose inner nodes are servers, with real processes on loopback."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import anyio
import attrs
import pytest

import volgraph
from tests.acceptance.serving import Served, client
from volgraph.translators import Afr, Client

LEAVES = ("one", "two")


def volume(name: str, kind: str, children: str = "", **options: object) -> str:
    lines = [f"volume {name}", f"type {kind}"]
    lines += [f"option {key.replace('_', '-')} {value}" for key, value in options.items()]
    return "\n".join([*lines, *([f"subvolumes {children}"] if children else []), "end-volume\n"])


def remote(name: str, server: Served, export: str = "brick") -> str:
    where = {"remote_host": f"127.0.0.1:{server.port}", "remote_subvolume": export}
    return volume(name, "protocol/client", **where, reconnect_interval=0.1, ping_timeout=4)


def server_of(*exports: str) -> str:
    allowed = {f"auth.addr.{name}.allow": "127.0.0.1" for name in exports}
    return volume("server", "protocol/server", " ".join(exports), listen_port="{port}", **allowed)


@attrs.define
class Site:
    folder: Path
    stack: ExitStack
    servers: dict[str, Served] = attrs.field(factory=dict)

    def serve(self, name: str, spec: str) -> Served:
        self.servers[name] = served = self.stack.enter_context(Served(self.folder, name, spec))
        (self.folder / f"{name}.vol").write_text(spec.replace("{port}", str(served.port)))
        return served

    def leaf(self, name: str) -> Served:
        (self.folder / name).mkdir()
        return self.serve(name, volume("brick", "storage/posix", directory=name) + server_of("brick"))

    def inner(self, name: str = "east") -> Served:
        """Serve `east`, a mirror of the two leaves."""
        leaves = [remote(leaf, self.servers.get(leaf) or self.leaf(leaf)) for leaf in LEAVES]
        return self.serve(name, "".join(leaves) + volume("east", "cluster/afr", "one two") + server_of("east"))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("fault", ["kill", "freeze"])
async def test_a_standby_takes_over_in_mid_write(site: Site, fault: str) -> None:
    first, second, west = site.inner("first"), site.inner("second"), site.leaf("west")
    hosts = f"127.0.0.1:{first.port},127.0.0.1:{second.port}"
    east = Client("east", remote_host=hosts, remote_subvolume="east", ping_timeout=3)
    with anyio.fail_after(120):
        async with volgraph.open(Afr("top", [east, client("west", west)]), wait=60) as vol:
            used, standby = (first, second) if east.endpoint.port == first.port else (second, first)
            async with await vol.open("/log", "w") as file:
                await file.write(b"before ")
                getattr(used, fault)()
                await file.write(b"during ")
                await file.write(b"after")
            while east.state is not volgraph.graph.State.UP or not (await vol.heal()).clean:  # noqa: ASYNC110
                await anyio.sleep(0.2)
            assert vol.status().children[0].server == f"127.0.0.1:{standby.port}"
    assert [(site.folder / leaf / "log").read_bytes() for leaf in LEAVES] == [b"before during after"] * 2
