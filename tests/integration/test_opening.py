"""volgraph.open with a spec, a file or translators; and its errors."""

import errno
import os
import re
from pathlib import Path

import anyio
import attrs
import pytest

import volgraph
from tests.support.mirror_kinds import MirrorKind, on_both_kinds
from tests.support.rules import blame_mirror
from tests.support.waiting import HANG_SECONDS
from volgraph import SpecError, Translator
from volgraph.graph import EVERYTHING, ChildDown, ChildUp, Event, ParentUp
from volgraph.graph import options as kinds
from volgraph.graph.status.diagnosis import absences
from volgraph.graph.status.text import lines
from volgraph.translators import Memory, PassThrough, Posix

pytestmark = pytest.mark.anyio

ONE = "volume m\n  type storage/memory\nend-volume\n"
TWO = ONE + "volume n\n  type storage/memory\nend-volume\n"


@attrs.define(eq=False)
class ScriptedLeaf(Translator):
    """A leaf that reports up, down with a reason, or nothing."""

    children_allowed = (0, 0)
    leaf_capabilities = EVERYTHING
    reports: str = volgraph.option(kinds.text, default="nothing")

    def notify(self, event: Event) -> None:
        if isinstance(event, ParentUp):
            if self.reports == "up":
                self.rise(ChildUp(self))
            elif self.reports != "nothing":
                self.rise(ChildDown(self, self.reports))


async def test_open_accepts_path_spec_or_translator(tmp_path: Path, anyio_backend: str) -> None:
    (tmp_path / "one.vol").write_text(ONE)
    (tmp_path / "one.yaml").write_text(volgraph.parse(ONE).to_yaml())
    path = tmp_path / "one.vol"
    sources = (str(path), bytes(path), tmp_path / "one.yaml", volgraph.parse(ONE), Memory("m"))
    for source in sources:
        async with volgraph.open(source) as vol:
            await vol.write_bytes("/f", b"x")
            assert (vol.graph.top.name, await vol.listdir("/")) == ("m", ["f"])


async def test_spec_can_be_reopened_but_translator_cannot(anyio_backend: str) -> None:
    spec, node = volgraph.parse(ONE), Memory("m")
    async with volgraph.open(spec), volgraph.open(spec):
        pass
    async with volgraph.open(node):
        pass
    with pytest.raises(OSError) as caught:
        async with volgraph.open(node):
            pass

    assert caught.value.errno == errno.EBUSY


async def test_open_honours_top_and_types_arguments(anyio_backend: str) -> None:
    class Mine(Translator):
        pass

    spec = volgraph.parse(TWO + "volume top\n  type my/own\n  subvolumes n\nend-volume\n")
    async with volgraph.open(spec, top="m", types={"my/own": Mine}) as vol:
        assert [node.name for node in vol.graph.nodes] == ["m"]
    async with volgraph.open(spec, types={"my/own": Mine}) as vol:
        assert isinstance(vol.graph.top, Mine)


async def test_open_substitutes_params_into_spec(tmp_path: Path, anyio_backend: str) -> None:
    (tmp_path / "p.vol").write_text("volume m\n  type storage/memory\n  option size-limit ${size}\nend-volume\n")
    for size in ("1MB", 1 << 20):
        async with volgraph.open(tmp_path / "p.vol", params={"size": size}) as vol:
            assert vol.graph.top.size_limit == 1 << 20  # type: ignore[attr-defined]
    with pytest.raises(SpecError, match="size"):
        async with volgraph.open(tmp_path / "p.vol"):
            pass


async def test_exception_in_with_block_propagates_unwrapped(anyio_backend: str) -> None:
    with pytest.raises(KeyError):
        async with volgraph.open(Memory("m")):
            raise KeyError("mine")


@pytest.mark.both_loops
async def test_cancellation_closes_open_files(anyio_backend: str) -> None:
    with anyio.CancelScope() as scope:
        async with volgraph.open(Memory("m")) as vol:
            file = await vol.open("/f", "wb")
            scope.deadline = anyio.current_time() + 0.01
            await anyio.sleep_forever()

    assert scope.cancelled_caught
    assert file.closed


@pytest.mark.both_loops
async def test_open_does_not_wait_for_child_reported_down(
    anyio_backend: str,
) -> None:
    top = blame_mirror("mirror", (Memory("near"), ScriptedLeaf("far", reports="no route")), known_children=False)
    with anyio.fail_after(HANG_SECONDS):
        async with volgraph.open(top, wait=3600) as vol:
            await vol.write_bytes("/f", b"one copy")
            assert vol.status().children[1].reason == "no route"


async def test_new_mirror_needs_every_child_and_names_missing_one(anyio_backend: str) -> None:
    with pytest.raises(OSError) as caught:
        async with volgraph.open(blame_mirror("mirror", (Memory("near"), ScriptedLeaf("far", reports="no route")))):
            pass

    assert caught.value.errno == errno.ENOTCONN
    assert "far: no route" in str(caught.value)


async def test_open_of_down_volume_names_each_cause(anyio_backend: str) -> None:
    top = blame_mirror(
        "mirror", (ScriptedLeaf("a", reports="no such directory"), ScriptedLeaf("b", reports="connection refused"))
    )
    with pytest.raises(OSError) as caught:
        async with volgraph.open(top, wait=60):
            pass

    assert caught.value.errno == errno.ENOTCONN
    assert "mirror is not up" in str(caught.value)
    assert "a: no such directory" in str(caught.value)
    assert "b: connection refused" in str(caught.value)


async def test_open_times_out_naming_silent_nodes(anyio_backend: str) -> None:
    with pytest.raises(OSError, match=r"top is not up: quiet: no reply in 0\.01 s") as caught:
        async with volgraph.open(PassThrough("top", (ScriptedLeaf("quiet"),)), wait=0.01):
            pass

    assert caught.value.errno == errno.ENOTCONN


async def test_python_stack_with_wrong_child_count_is_refused(anyio_backend: str) -> None:
    with pytest.raises(SpecError, match="does not take 2 children"):
        async with volgraph.open(PassThrough("top", (Memory("a"), Memory("b")))):
            pass


async def test_python_stack_with_duplicate_names_is_refused(anyio_backend: str) -> None:
    child = Memory("a")
    for children, message in (((Memory("a"), Memory("a")), "several nodes are called 'a'"), ((child, child), "twice")):
        with pytest.raises(SpecError, match=message):
            async with volgraph.open(blame_mirror("mirror", children)):
                pass


async def test_resolve_and_accept_are_refused_without_a_mirror(anyio_backend: str) -> None:
    async with volgraph.open(Memory("m")) as vol:
        with pytest.raises(OSError, match="no mirror") as caught:
            await vol.heal(resolve="newest")
        assert caught.value.errno == errno.EINVAL
        with pytest.raises(OSError, match="'m'") as caught:
            await vol.heal(accept="m")
        assert caught.value.errno == errno.EINVAL
    with pytest.raises(TypeError):
        async with volgraph.open(Memory("m"), top="n"):
            pass


async def test_missing_spec_error_has_its_file_name(anyio_backend: str) -> None:
    with pytest.raises(FileNotFoundError) as caught:
        async with volgraph.open("/no/such.vol"):
            pass

    assert caught.value.filename == "/no/such.vol"


async def test_status_shows_the_graph_with_each_state(anyio_backend: str) -> None:
    top = blame_mirror("mirror", (Memory("a"), ScriptedLeaf("b", reports="away")), known_children=False)
    async with volgraph.open(top) as vol:
        status = vol.status()

    assert (status.name, status.state, [child.name for child in status.children]) == ("mirror", "up", ["a", "b"])
    assert [(child.state, child.reason) for child in status.children] == [("up", ""), ("down", "away")]


def test_every_exported_name_resolves() -> None:
    for module in (volgraph, volgraph.translators):
        for name in module.__all__:
            assert getattr(module, name) is not None
        assert set(module.__all__) - {"Done"} <= set(dir(module))
        with pytest.raises(AttributeError):
            module.no_such_name  # noqa: B018
    assert volgraph.__version__[0].isdigit()
    assert os.path.basename(volgraph.__file__) == "__init__.py"


async def test_translator_without_name_raises_type_error() -> None:
    with pytest.raises(TypeError, match="first argument of PassThrough is its name"):
        PassThrough(Memory("m"))  # type: ignore[arg-type]


def test_sync_with_on_open_suggests_open_sync() -> None:
    with pytest.raises(TypeError, match=r"write `with volgraph.open_sync\(...\)`"), volgraph.open(Memory("m")):  # type: ignore[attr-defined]
        pass


async def test_unentered_context_manager_suggests_connect(anyio_backend: str) -> None:
    with pytest.raises(AttributeError, match=r"no 'listdir' here: .*`vol = volgraph.connect_sync\(...\)`"):
        volgraph.open_sync(Memory("m")).listdir("/")
    with pytest.raises(AttributeError, match=r"no 'listdir' here: .*`vol = await volgraph.connect\(...\)`"):
        volgraph.open(Memory("m")).listdir("/")
    with pytest.raises(TypeError, match=r"cannot be awaited: .*`vol = await volgraph.connect\(...\)`"):
        await volgraph.open(Memory("m"))


async def test_async_file_refuses_text_with_hint(anyio_backend: str) -> None:
    async with volgraph.open(Memory("m")) as vol:
        with pytest.raises(ValueError, match="async files are binary"):
            vol.open("/f", "wt")
        with pytest.raises(TypeError, match="`async with`"), vol.open("/f", "w"):  # type: ignore[attr-defined]
            pass
        async with vol.open("/f", "w") as file:
            with pytest.raises(TypeError, match=r"write text.encode\(\)"):
                await file.write("text")  # type: ignore[arg-type]
        async with vol.open("/f", "a") as file:
            await file.write(b"abc")
        async with vol.open("/f", "a+") as file:
            assert (await file.tell(), await file.read()) == (3, b"")


async def test_bricks_sharing_a_directory_are_refused(anyio_backend: str, tmp_path: Path) -> None:
    bricks = [Posix(name, directory=str(tmp_path)) for name in "ab"]
    with pytest.raises(OSError, match=f"the directory {tmp_path} of brick 'b' is that of brick 'a'") as caught:
        async with volgraph.open(blame_mirror("mirror", bricks)):
            pass
    assert caught.value.errno == errno.EINVAL


@on_both_kinds
async def test_open_warns_about_quarantined_replica(
    anyio_backend: str, tmp_path: Path, mirror_kind: MirrorKind, caplog: pytest.LogCaptureFixture
) -> None:
    """An empty mount point looks like an online replica."""
    async with volgraph.open(mirror_kind.on_disks(tmp_path)) as vol:
        await vol.write_bytes("/f", b"text")
    (tmp_path / "b").rename(tmp_path / "unmounted")
    (tmp_path / "b").mkdir()
    assert caplog.text == ""
    async with volgraph.open(mirror_kind.on_disks(tmp_path)):
        pass

    (record,) = caplog.records
    assert record.message.startswith("mirror works without b: ")
    assert re.search(r"volgraph accept \S+ b\b", record.message)


@pytest.mark.parametrize(("names", "codes"), [("a", ["offline", "may-have-files"]), ("ac", ["offline"])])
async def test_open_warns_about_offline_replica(names: str, codes: list[str], caplog: pytest.LogCaptureFixture) -> None:
    """Two of three replicas have all changes, because each change needs two."""
    online = [Memory(name) for name in names]
    async with volgraph.open(
        blame_mirror("mirror", [*online, ScriptedLeaf("b", reports="no disk")], known_children=False)
    ) as vol:
        at_first = await absences(vol.graph.nodes)
        if len(online) > 1:
            await vol.mkdir("/d")
        problems = await absences(vol.graph.nodes)

    assert [(each.code, each.node) for each in problems] == [(code, "b") for code in codes]
    assert caplog.messages == ["\n".join(lines(*at_first))]
    assert "no disk" in caplog.text


async def test_open_warns_about_unresponsive_replica(caplog: pytest.LogCaptureFixture) -> None:
    online = [Memory(name) for name in "ac"]
    async with volgraph.open(blame_mirror("mirror", [*online, ScriptedLeaf("b")], known_children=False), wait=0.05):
        pass

    assert [message.splitlines()[0] for message in caplog.messages] == ["mirror works without b: no reply yet"]
