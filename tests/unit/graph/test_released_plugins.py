"""Plugins written for a release keep working: with retired hooks, and with names that `Translator` has added since."""

import attrs
import pytest

import volgraph
from volgraph import testing
from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Graph, Loc, ReadyReply, Translator, in_full, option
from volgraph.graph.admin import Diagnosable, LocalDisk, find, find_all
from volgraph.graph.features import NO_OBJECT, PathQuery, features_of, lookup_path, resolve
from volgraph.graph.options import text
from volgraph.graph.translator import exporting_server
from volgraph.testing.conformance import contracts
from volgraph.translators import Afr, Memory, Posix

pytestmark = pytest.mark.anyio


def test_in_full_helpers_keep_released_import_path():
    assert (in_full.read_in_full, in_full.write_in_full) == (volgraph.graph.read_in_full, volgraph.graph.write_in_full)


# --- retired hooks ----------------------------------------------------------------------------------------------------

FLAGS = {
    "whole_files": "inline_contents",
    "flush_only_unlocks": "noop_flush",
    "refuses_others": "checked_rename",
    "takes_glances": "batched_resolve",
    "locks_at_once": "local_locks",
    "checks_free_paths": "checked_create",
}


class SeesAll(Translator):
    def relay(self, fop, *args, **kwargs):
        return getattr(self.child, fop.__name__)(*args, **kwargs)


@pytest.mark.parametrize(("old", "new"), [*FLAGS.items(), ("bytes_at_once", "max_write")])
def test_retired_flag_can_be_read_overridden_and_set(old, new):
    brick, value = Memory("brick"), True if old in FLAGS else 123
    assert getattr(brick, old) == getattr(features_of(brick), new)
    for override in (value, property(lambda self: value)):
        assert getattr(features_of(type("Own", (SeesAll,), {old: override})("own", [brick])), new) == value
    node = Graph(SeesAll("own", [brick])).top
    assert getattr(features_of(node), new) != value
    setattr(node, old, value)
    assert getattr(features_of(node), new) == getattr(node, old) == value


def test_override_can_call_super_and_turn_feature_off():
    class Conditional(Memory):
        @property
        def whole_files(self):
            return super().whole_files and self.name == "yes"

    assert [features_of(Conditional(name)).inline_contents for name in ("yes", "no")] == [True, False]


def test_deleted_flags_can_still_be_read_and_overridden():
    class Eager(Memory):
        waits_in_any_task = gives_back_fds = True

    assert Eager("own").gives_back_fds
    assert not Translator("plain").gives_back_fds
    assert not Translator("plain").waits_in_any_task


class Forwarding(Translator):
    @property
    def whole_files(self):
        return self.child.whole_files

    def readv(self, *args):
        return self.child.readv(*args)


async def test_transforming_plugin_does_not_inherit_whole_files():
    class Cipher(Forwarding):
        def writev(self, call, fd, data, *rest):
            return self.child.writev(call, fd, bytes(data).swapcase(), *rest)

    async with volgraph.open(Forwarding("top", [Cipher("cipher", [Memory("brick")])])) as vol:
        await vol.write_bytes("/f", b"secret")
        assert await vol.read_bytes("/f") == b"SECRET"
    assert features_of(Forwarding("top", [Memory("brick")])).inline_contents


class RetiredLookups(Translator):
    """Overrides `lookup`, and forwards the three retired lookups itself."""

    takes_glances = True

    def __attrs_post_init__(self):
        self.calls = []

    def lookup(self, call, loc):
        self.calls.append("lookup")
        return self.child.lookup(call, loc)

    def glance(self, call, loc, path):
        self.calls.append((loc.name, path))
        return self.child.glance(call, loc, path)

    def glances(self, call, paths):
        self.calls.append([path for _, path in paths])
        return self.child.glances(call, paths)

    def lookup_along(self, call, way):
        self.calls.append(len(way))
        return super().lookup_along(call, way)


async def test_retired_lookup_hooks_are_still_called(tmp_path):
    top = RetiredLookups("top", [Posix("brick", directory=str(tmp_path))])
    async with volgraph.open(top) as vol:
        await vol.mkdir("/d")
        await vol.write_bytes("/d/f", b"text")
        await vol.stat("/d/f")
        directory = (await top.lookup(Call(), Loc(NULL_GFID, ROOT_GFID, b"d"))).iatt.gfid
        top.calls.clear()

        assert (await vol.stat("/d/f")).st_size == 4
        assert await resolve(top, Call(), [PathQuery(directory, b"d/free")]) == [NO_OBJECT]
        hint = [Loc(directory, ROOT_GFID, b"d"), Loc(NULL_GFID, directory, b"f")]
        assert (await lookup_path(top, Call(), hint)).iatt.size == 4
        assert top.calls == [(b"f", b"d/f"), [b"d/free"], 2, (b"d", b"d"), "lookup"]
        assert (await top.child.lookup_along(Call(), hint)).iatt.size == 4


async def test_detours_replace_fops_and_can_extend_base(tmp_path):
    class Detouring(Posix):
        def detours(self):
            fops = super().detours()
            return {**fops, "readv": lambda call, fd, size, offset, *rest: fops["readv"](call, fd, size, offset + 2)}

    async with volgraph.open(Detouring("brick", directory=str(tmp_path), io_mode="worker")) as vol:
        await vol.write_bytes("/f", b"text")
        async with vol.open("/f") as file:
            assert await file.read(2) == b"xt"
        reply = vol.graph.top.lookup(Call(), Loc(ROOT_GFID))
        assert not isinstance(reply, ReadyReply), "the worker thread was bypassed"
        await reply


def test_retired_graph_flags_map_to_options():
    graph = Graph(Memory("brick"))
    assert [graph.has_door, graph.brief, graph.patient] == [False] * 3
    graph.has_door = graph.brief = graph.patient = True
    assert [graph.options.control_socket, graph.options.one_shot, graph.options.wait_for_servers] == [True] * 3


def test_conformance_faults_reach_brick_with_detours():
    class Detouring(Memory):
        def detours(self):
            return {}

    class HidesErrors(Translator):
        async def fsync(self, call, fd, datasync=0):
            try:
                return await self.child.fsync(call, fd, datasync)
            except OSError:
                return volgraph.graph.Changed()

    about_fsync = [contract for contract in contracts() if "fsync" in contract.name]
    with pytest.raises(AssertionError, match="fsync"):
        testing.check_conformance(
            lambda child: HidesErrors("top", [child]), brick=lambda: Detouring("brick"), only=about_fsync
        )


# --- added members ----------------------------------------------------------------------------------------------------

ADDED = ["features", "resolve", "implementation", "wrap_fops", "exclusive", "listens", "exported_by"]


def never(*args):
    raise AssertionError("the framework used an attribute of the plugin")


def with_own(name, kind):
    if kind in ("option", "slotless option"):
        body = {name: option(text, default="its own", help="of the plugin"), "__annotations__": {name: str}}
        return attrs.define(eq=False, slots=kind == "option")(type("Own", (Translator,), body))
    members = {
        "method": {name: lambda self, key: never()},
        "method without arguments": {name: lambda self: never()},
        "property": {name: property(never)},
        "attribute": {"__attrs_post_init__": lambda self: setattr(self, name, "its own")},
    }
    return type("Own", (Translator,), members[kind])


@pytest.mark.filterwarnings(r"ignore:Own\.\w+ is ignored")
@pytest.mark.parametrize("name", ADDED)
@pytest.mark.parametrize(
    "kind", ["option", "slotless option", "method", "method without arguments", "property", "attribute"]
)
async def test_plugin_member_may_shadow_newer_translator_member(name, kind, tmp_path):
    cls, brick = with_own(name, kind), Posix("brick", directory=str(tmp_path))
    own = cls("own", [brick])
    top = cls("top", [Afr("mirror", [own, Memory("other")])])
    async with volgraph.open(top) as vol:
        await vol.write_bytes("/f", b"text")
        assert await vol.read_bytes("/f") == b"text"
        assert (await vol.heal()).clean
        assert vol.graph.top is top
        assert find(own, LocalDisk) is brick
        assert own not in find_all(vol.graph.nodes, Diagnosable)
        assert exporting_server(brick) is None
        assert vol.status().name == "top"
    if "option" in kind or kind == "attribute":
        assert getattr(own, name) == "its own"
