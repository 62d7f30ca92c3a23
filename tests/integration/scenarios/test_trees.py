"""Operating a tree whose inner nodes are servers, with real processes on loopback."""

import shlex
import shutil
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import anyio
import attrs
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.commands import command
from tests.support.forked.process import forked_command
from tests.support.rules import blame_mirror
from tests.support.scenarios.serving import ServerProcess, client
from tests.support.status import status as status_of_spec
from tests.support.waiting import wait_until
from volgraph.translators import Client

LEAVES = ("one", "two")


def volume(name: str, kind: str, children: str = "", **options: object) -> str:
    lines = [f"volume {name}", f"type {kind}"]
    lines += [f"option {key.replace('_', '-')} {value}" for key, value in options.items()]
    return "\n".join([*lines, *([f"subvolumes {children}"] if children else []), "end-volume\n"])


def remote(name: str, server: ServerProcess, export: str = "brick", ping_timeout: int = 42) -> str:
    where = {"remote_host": f"127.0.0.1:{server.port}", "remote_subvolume": export}
    return volume(name, "protocol/client", **where, reconnect_interval=0.1, ping_timeout=ping_timeout)


def server_of(*exports: str) -> str:
    allowed = {f"auth.addr.{name}.allow": "127.0.0.1" for name in exports}
    return volume("server", "protocol/server", " ".join(exports), listen_port="{port}", **allowed)


@attrs.define
class Site:
    directory: Path
    stack: ExitStack
    servers: dict[str, ServerProcess] = attrs.field(factory=dict)

    def serve(self, name: str, spec: str) -> ServerProcess:
        self.servers[name] = served = self.stack.enter_context(ServerProcess(self.directory, name, spec))
        (self.directory / f"{name}.vol").write_text(spec.replace("{port}", str(served.port)))
        return served

    def leaf(self, name: str) -> ServerProcess:
        (self.directory / name).mkdir()
        return self.serve(name, volume("brick", "storage/posix", directory=name) + server_of("brick"))

    def inner(self, name: str = "east", ping_timeout: int = 42) -> ServerProcess:
        """Serve `east`, a mirror of the two leaves."""
        leaves = [remote(leaf, self.servers.get(leaf) or self.leaf(leaf), ping_timeout=ping_timeout) for leaf in LEAVES]
        return self.serve(name, "".join(leaves) + volume("east", "cluster/afr", "one two") + server_of("east"))

    def run(self, *words: str, cwd: Path | None = None) -> tuple[int, str]:
        """Run a command. Return its exit status, and stdout followed by stderr."""
        done = command(*words, cwd=cwd or self.directory)
        return done.returncode, done.stdout + done.stderr

    def status_with(self, text: str) -> str:
        """Wait until `status` of the top prints this text, and return the output."""
        return wait_until(lambda: text in (output := self.run("status", "top.vol")[1]) and output, repr(text))

    def replace_a_leaf(self) -> None:
        """Start a tree with one directory in it, then give the leaf `one` an empty disk."""
        (self.directory / "top.vol").write_text(remote("east", self.inner(), "east"))
        assert self.run("mkdir", "--wait", "60", "top.vol:/folder")[0] == 0
        self.status_with("healthy")  # the pair has its first ticket
        self.servers["one"].stop()
        shutil.rmtree(self.directory / "one")
        (self.directory / "one").mkdir()
        self.servers["one"].start()
        self.status_with("quarantined")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("fault", ["kill", nightly("freeze")])
@pytest.mark.expires_leases
async def test_standby_takes_over_in_mid_write(site: Site, fault: str) -> None:
    timeout = 4 if fault == "freeze" else 42  # the leaves keep the locks of a frozen server for this long
    first, second, west = site.inner("first", timeout), site.inner("second", timeout), site.leaf("west")
    hosts = f"127.0.0.1:{first.port},127.0.0.1:{second.port}"
    east = Client("east", remote_host=hosts, remote_subvolume="east", ping_timeout=timeout - 1)
    with anyio.fail_after(120):
        async with volgraph.open(blame_mirror("top", [east, client("west", west)]), wait=60) as vol:
            used, standby = (first, second) if east.endpoint.port == first.port else (second, first)
            async with await vol.open("/log", "w") as file:
                await file.write(b"before ")
                getattr(used, fault)()
                await file.write(b"during ")
                await file.write(b"after")
            while east.state is not volgraph.graph.State.UP or not (await vol.heal()).clean:  # noqa: ASYNC110
                await anyio.sleep(0.2)
            assert vol.status().children[0].server == f"127.0.0.1:{standby.port}"
    assert [(site.directory / leaf / "log").read_bytes() for leaf in LEAVES] == [b"before during after"] * 2


def test_hinted_accept_fills_new_leaf_while_inner_server_runs(site: Site) -> None:
    site.replace_a_leaf()
    accept = f"volgraph accept {site.directory}/east.vol one"
    hosts = {each.line: each.host for each in status_of_spec("top.vol", cwd=site.directory).commands}
    assert (hosts[accept], hosts["volgraph heal top.vol"]) == ("127.0.0.1", "")

    status, output = site.run("accept", "top.vol", "one")
    assert status == 1
    assert f"run on 127.0.0.1: {accept}" in output

    status, output = site.run("scrub", "top.vol")
    assert status == 1
    assert f"behind east at 127.0.0.1:{site.servers['east'].port}: one of east is quarantined" in output
    assert accept in output

    hint = f"run on {socket.gethostname()}: volgraph accept "
    wait_until(lambda: hint in (site.directory / "east.log").read_text(), "the hint in the server's log")
    log = (site.directory / "east.log").read_text()
    assert "split-brain" not in log

    status, output = site.run(*shlex.split(accept)[1:], cwd=site.directory / "two")
    assert status == 0, output
    assert (site.directory / "one/folder").is_dir()
    wait_until(lambda: site.run("heal", "top.vol")[0] == 0, "the running server to admit the leaf")


def test_commands_use_server_spec_without_binding_its_port(site: Site) -> None:
    for name in "abc":
        (site.directory / name).mkdir()
    bricks = "".join(volume(name, "storage/posix", directory=name) for name in "abc")
    mirror = bricks + volume("mirror", "cluster/afr", "a b")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        (site.directory / "part.vol").write_text(mirror + server_of("a", "mirror").replace("{port}", port))
        (site.directory / "two.vol").write_text(mirror + server_of("c", "mirror").replace("{port}", port))
        assert site.run("mkdir", "part.vol:/first") == (0, "")
        assert site.run("status", "two.vol")[0] == 0
        assert site.run("heal", "two.vol")[0] == 0
        assert forked_command("keep", "--until-idle", "0.1", "part.vol", cwd=site.directory).returncode == 0
        status, output = site.run("ls", "two.vol:/")
        assert status == 2
        assert "with --top: c, mirror" in output

    site.serve("part", mirror + server_of("a", "mirror"))
    assert site.run("mkdir", "part.vol:/second") == (0, "")
    assert sorted(path.name for path in (site.directory / "b").glob("[a-z]*")) == ["first", "second"]


def test_heal_fails_while_an_inner_server_is_offline(site: Site) -> None:
    for name in ("east", "west"):
        bricks = "".join(volume(name + side, "storage/memory") for side in "01")
        site.serve(name, bricks + volume(name, "cluster/afr", f"{name}0 {name}1") + server_of(name))
    clients = "".join(remote(name, site.servers[name], name) for name in ("east", "west"))
    (site.directory / "top.vol").write_text(clients + volume("top", "cluster/afr", "east west"))
    assert site.run("heal", "top.vol")[0] == 0
    site.servers["west"].kill()
    status, output = site.run("heal", "top.vol")
    assert status == 1
    assert "replica west is offline" in output
