"""An operator handles each incident twice: on a bare mirror, and with an empty translator on every edge.

Unlike under `pytest --layers`, the nodes below the layers have other names, so a hint that names one of them fails.
"""

import shlex
import shutil
from contextlib import chdir
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.commands import command
from tests.support.gluster.volfiles import volume
from tests.support.mirror_kinds import on_both_kinds, on_recommended
from tests.support.rules import BLAME, blame_mirror
from tests.support.status import commands, outcome, printed_commands, status
from volgraph.admin import admin_of
from volgraph.graph import ROOT_GFID, Graph, Seams, Translator
from volgraph.graph.graph import exported_volume
from volgraph.graph.helpers import subscribe_changes
from volgraph.testing import SimNetwork
from volgraph.translators import Client, Memory, Server
from volgraph.translators.base import Files


class Empty(Translator):
    type_name = "my/empty"


PLUGIN = ("--plugin", f"{__name__}:Empty")


class Site:
    """A mirror in the current directory, and a record of what its operator sees."""

    def __init__(self, kind, has_layers):
        self.kind, self.has_layers, self.seen = kind, has_layers, []
        kind.make_directories(Path())
        self.write_spec()

    def node(self, name, *definition):
        if not self.has_layers:
            return volume(name, *definition)
        return volume(f"{name}-inner", *definition) + volume(name, Empty.declared_type, {}, f"{name}-inner")

    def write_spec(self, replicas="", options=None, brick=lambda name: ("storage/posix", {"directory": name})):
        replicas, options = replicas or self.kind.replicas, self.kind.options() if options is None else options
        bricks = "".join(self.node(name, *brick(name)) for name in replicas)
        mirror = self.node("mirror", "cluster/afr", {**options, "self-heal-daemon": "off"}, *replicas)
        Path("v.vol").write_text(bricks + mirror)

    def open(self, **options):
        return volgraph.open("v.vol", types={Empty.declared_type: Empty}, **options)

    def run(self, verb, *argv):
        done = command(verb, *PLUGIN, *argv)
        self.seen.append((verb, done.returncode, printed_commands(done.stdout + done.stderr)))
        return done.returncode

    def write(self, name):
        Path(name).write_text(name)
        assert self.run("cp", name, "v.vol:/") == 0

    def status(self):
        health = status(*PLUGIN, "v.vol")
        self.seen.append(outcome(health))
        return health

    def follow(self, verb):
        """Run the command with this verb that `status` suggests."""
        (line,) = [each for each in commands(self.status()) if each.startswith(f"volgraph {verb}")]
        assert command(*shlex.split(line)[1:]).returncode == 0, line


def offline(site):
    site.write("old")
    Path("b").rename("unplugged")
    site.write("new")
    assert site.status().verdict == "degraded"
    Path("unplugged").rename("b")
    site.follow("heal")
    assert Path("b/new").exists()


def down(site):
    site.write("old")
    for name in site.kind.replicas:
        Path(name).rename(f"unplugged-{name}")
    assert site.status().verdict == "down"
    assert site.run("ls", "v.vol:/") != 0


def blank(site):
    site.write("old")
    shutil.rmtree("b")
    Path("b").mkdir()
    site.follow("accept")
    assert Path("b/old").exists()


def eject(site):
    async def eject_and_undo():
        async with site.open() as vol:
            await admin_of(vol.graph).eject("b")
            site.seen.append(outcome(health := await vol.health("v.vol")))
            (undo,) = [each for each in commands(health) if "--undo" in each]
            await admin_of(vol.graph).eject(undo.split()[-1], undo=True)

    site.write("old")
    anyio.run(eject_and_undo)


def forget(site):
    site.write("old")
    shutil.rmtree("b")
    site.run("forget", "v.vol", "a")
    site.run("forget", "v.vol", "b")
    site.status()


def full(site):
    async def fill():
        async with site.open() as vol:
            await vol.write_bytes("/large", bytes(200_000))
            site.seen.append(outcome(health := await vol.health("v.vol")))
            assert health.verdict == "degraded"

    site.write_spec(brick=lambda name: ("storage/memory", {"size-limit": 100_000} if name == "b" else {}))
    anyio.run(fill)


def reload(site):
    async def reconfigure():
        async with site.open(reloadable=True) as vol:
            site.write_spec(brick=lambda name: ("storage/posix", {"directory": f"other-{name}"}))
            with pytest.raises(OSError, match="brick") as refused:
                await vol.reconfigure("v.vol")
            site.write_spec(options={**site.kind.options(), "read-subvolume": "b"})
            site.seen.append(refused.value.errno)
            await vol.reconfigure("v.vol")
            assert await vol.read_bytes("/old") == b"old"

    site.write("old")
    anyio.run(reconfigure)


def convert(site):
    site.write_spec(options=BLAME)
    site.write("old")
    site.write_spec()
    site.follow("convert")
    assert site.status().verdict == "healthy"


def assert_same_with_layers(incident, kind, directory):
    records = []
    for has_layers in (False, True):
        directory.mkdir()
        with chdir(directory):
            incident(site := Site(kind, has_layers))
        records.append(site.seen)
        directory.rename(f"{directory}-{has_layers}")  # both use one path, which hints contain
    assert records[1] == records[0]


@on_both_kinds
@pytest.mark.parametrize("incident", [offline, down, blank, eject, forget, full, reload])
def test_layers_change_no_verdict_refusal_or_hint(incident, mirror_kind, tmp_path):
    assert_same_with_layers(incident, mirror_kind, tmp_path / "site")


@on_recommended
def test_layers_do_not_affect_conversion(mirror_kind, tmp_path):
    assert_same_with_layers(convert, mirror_kind, tmp_path / "site")


def test_brick_that_is_exported_through_a_layer_is_part_of_its_mirror():
    brick = Memory("a")
    mirror = Empty("top", [blame_mirror("mirror", [brick, Memory("b")])])

    assert exported_volume(Server("server", [Empty("export", [brick]), mirror])) is mirror


@pytest.mark.anyio
async def test_subscriber_of_a_brick_hears_of_changes_that_pass_layers():
    brick, events = Memory("a"), []
    async with volgraph.open(Empty("outer", [Empty("inner", [brick])])) as vol:
        subscribe_changes(brick, events.append)
        await vol.mkdir("/new")

    assert (ROOT_GFID, b"new") in [each for event in events for each in event.objects]


@pytest.mark.anyio
async def test_subscriber_of_an_exported_layer_hears_of_changes_by_the_mirror():
    export, events = Empty("export", [Memory("a")]), []
    server = Server("server", [export, blame_mirror("mirror", [export.child, Memory("b")])], listen_port=1)
    async with Graph(server, Seams(network=SimNetwork(seed=1).at("server"))) as graph:
        await graph.heard_from_all(10)
        subscribe_changes(export, events.append)
        await Files(graph.node("mirror")).mkdir("/new")

    assert (ROOT_GFID, b"new") in [each for event in events for each in event.objects]


@pytest.mark.anyio
async def test_mirror_hears_of_changes_by_a_client_of_its_exported_brick():
    network, brick, events = SimNetwork(seed=1, delay=(0.0, 0.0)), Memory("a"), []
    mirror = blame_mirror("mirror", [brick, Memory("b")], self_heal_daemon=False)
    server = Server("server", [Empty("export", [brick]), mirror], listen_port=1, auth={"export": "*"})
    client = Client("far", remote_host="server", remote_port=1, remote_subvolume="export")
    async with (
        Graph(server, Seams(network=network.at("server"))),
        volgraph.open(client, seams=Seams(network=network.at("client"))) as vol,
    ):
        subscribe_changes(mirror, events.append)
        await vol.mkdir("/new")

    assert (ROOT_GFID, b"new") in [each for event in events for each in event.objects]
