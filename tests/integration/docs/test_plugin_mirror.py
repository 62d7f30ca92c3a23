"""A third-party mirror is managed by the commands through the protocols of `volgraph.graph.admin` alone."""

import ast
import errno
import json
import logging
from importlib import import_module
from pathlib import Path

import anyio
import attrs
import pytest

import volgraph
from tests.support.commands import command
from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS
from volgraph.admin import admin_of
from volgraph.daemon.daemon import Plan, kept
from volgraph.daemon.events import event_fields
from volgraph.graph import State, Translator
from volgraph.graph.healing import HealCode
from volgraph.graph.status import SpecWords
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory

PLUGIN = ("--plugin", "example/backup=plugin_mirror:Backup")
SPEC = """
volume a
  type storage/posix
  option directory a
end-volume
volume b
  type storage/posix
  option directory b
end-volume
volume photos
  type example/backup
  subvolumes a b
end-volume
"""


@pytest.fixture(autouse=True)
def importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "examples")


@pytest.fixture
def spec(tmp_path: Path) -> str:
    """A mirror whose backup was offline while the tree changed, and is back."""
    for name in "ab":
        (tmp_path / name).mkdir()
    path = tmp_path / "photos.vol"
    path.write_text(SPEC)
    types = {"example/backup": import_module("plugin_mirror").Backup}
    with volgraph.open_sync(path, types=types) as volume:
        volume.mkdir("/old")
        volume.write_bytes("/old/x", b"moved")
        volume.write_bytes("/edited", b"first version")
        volume.write_bytes("/removed", b"removed")
    assert tree(tmp_path / "b") == tree(tmp_path / "a")
    (tmp_path / "b").rename(tmp_path / "unplugged")
    with volgraph.open_sync(path, types=types) as volume:
        volume.rename("/old", "/new")
        write_in_place(volume, "/edited", b"second")
        volume.unlink("/removed")
        volume.symlink("edited", "/link")
    (tmp_path / "unplugged").rename(tmp_path / "b")
    return str(path)


HEALED = {"new/x": b"moved", "edited": b"second", "link": b"second"}


def tree(brick: Path) -> dict[str, bytes]:
    files = [path for path in brick.rglob("*") if path.is_file() and ".glusterfs" not in path.parts]
    return {str(path.relative_to(brick)): path.read_bytes() for path in files}


def status(spec: str) -> dict:
    return json.loads(command("status", *PLUGIN, "--format", "json", spec).stdout)


def test_plugin_mirror_imports_only_the_public_translator_api() -> None:
    source = ast.parse((ROOT / "examples/plugin_mirror.py").read_text())
    imports = [node for node in ast.walk(source) if isinstance(node, ast.ImportFrom) and "volgraph" in str(node.module)]

    assert {str(node.module).split(".")[1] for node in imports} == {"graph"}
    assert not [name.name for node in imports for name in node.names if name.name.startswith("_")]


def test_status_shows_what_is_pending_and_what_is_offline(spec: str, tmp_path: Path) -> None:
    mirror = status(spec)
    assert (mirror["is_mirror"], mirror["pending"]) == (True, 1)
    assert [child["misses"] for child in mirror["children"]] == [0, 1]

    (tmp_path / "b").rename(tmp_path / "unplugged")
    assert status(spec)["verdict"] == "degraded"


def test_heal_command_repairs_plugin_mirror(spec: str, tmp_path: Path) -> None:
    assert command("heal", *PLUGIN, "--info", spec).returncode == 1
    done = command("heal", *PLUGIN, "--format", "json", spec)

    assert done.returncode == 0
    assert [(item["path"], item["blamed"]) for item in json.loads(done.stdout)["healed"]] == [("/", ["b"])]
    assert tree(tmp_path / "b") == HEALED
    assert status(spec)["verdict"] == "healthy"


@pytest.mark.anyio
async def test_keeper_heals_plugin_mirror_and_emits_event(spec: str, tmp_path: Path) -> None:
    healed = anyio.Event()

    class OnHealed(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if (event_fields(record) or {}).get("event") == "healed":
                healed.set()

    graph = volgraph.link(volgraph.load(spec), types={"example/backup": import_module("plugin_mirror").Backup})
    logging.getLogger("volgraph").addHandler(handler := OnHealed())
    try:
        async with graph, kept(graph, Plan(SpecWords(spec), wait=HANG_SECONDS)):
            with anyio.fail_after(HANG_SECONDS):
                await healed.wait()
    finally:
        logging.getLogger("volgraph").removeHandler(handler)

    assert tree(tmp_path / "b") == HEALED


@pytest.mark.anyio
async def test_keeper_reports_loss_and_return_of_plugin_replica(spec: str, caplog: pytest.LogCaptureFixture) -> None:
    def outages() -> list[tuple[str, str, str]]:
        events = filter(None, map(event_fields, caplog.records))
        return [(each["event"], each["mirror"], each["copy"]) for each in events if each["event"] in ("lost", "back")]

    graph = volgraph.link(volgraph.load(spec), types={"example/backup": import_module("plugin_mirror").Backup})
    async with graph, kept(graph, Plan(SpecWords(spec), wait=HANG_SECONDS)):
        await graph.heard_from_all(HANG_SECONDS)
        for count, undo in enumerate((False, True), 1):
            await admin_of(graph).eject("b", undo)
            with anyio.fail_after(HANG_SECONDS):
                while len(outages()) < count:
                    await anyio.wait_all_tasks_blocked()

    assert outages() == [("lost", "photos", "b"), ("back", "photos", "b")]


@pytest.mark.anyio
async def test_plugin_mirror_ejects_backup_but_refuses_primary(spec: str) -> None:
    async with volgraph.open(spec, types={"example/backup": import_module("plugin_mirror").Backup}) as volume:
        with pytest.raises(OSError) as refused:
            await volume.admin.eject("a")
        await volume.admin.eject("b")

        assert refused.value.errno == errno.EBUSY
        assert [child.state for child in volume.graph.top.children] == [State.UP, State.DOWN]
        assert await volume.read_bytes("/edited") == b"second"


def test_eject_command_supports_plugin_mirror(spec: str) -> None:
    assert [command("eject", *PLUGIN, spec, name).returncode for name in "ab"] == [1, 0]


@attrs.define(eq=False)
class Opaque(Translator):
    """A cluster that implements no protocol."""

    children_allowed = (2, 2)

    async def relay(self, fop, *args, **kwargs):
        return await getattr(self.children[0], fop.__name__)(*args, **kwargs)


@pytest.mark.anyio
async def test_heal_of_non_healable_cluster_reports_unsupported() -> None:
    async with volgraph.open(Opaque("twin", [Memory("a"), Memory("b")])) as volume:
        for report in (await volume.heal(verify=True), await volume.pending()):
            assert [item.code for item in report.failed] == [HealCode.UNSUPPORTED]
