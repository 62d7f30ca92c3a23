"""What a plugin on a replica can rely on: replies that can be copied, and `Call.internal` in a heal."""

from contextlib import ExitStack, contextmanager
from functools import partial

import attrs
import pytest

import volgraph
from examples.quota import Quota
from tests.support.rules import blame_mirror
from volgraph import Translator, testing
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Client, Posix, Server, Shard, Unify


class CopiesReplies(Translator):
    async def relay(self, fop, *args, **kwargs):
        reply = await super().relay(fop, *args, **kwargs)
        copy = attrs.evolve(reply)
        assert copy == reply
        return copy


def disk(root, name):
    (root / name).mkdir(exist_ok=True)
    return Posix(name, directory=root / name)


def served(stack, node):
    server = Server("server", [node], bind_address="127.0.0.1", listen_port=0, auth={node.name: ["127.0.0.1"]})
    stack.enter_context(volgraph.open_sync(server))
    return Client(node.name, remote_host=f"127.0.0.1:{server.port}", remote_subvolume=node.name)


def test_every_posix_reply_can_be_copied_with_evolve(tmp_path_factory):
    def brick():
        return Posix("brick", directory=tmp_path_factory.mktemp("brick"))

    testing.check_conformance(lambda child: CopiesReplies("copier", [child]), brick=brick)


BETWEEN = {
    "nothing": lambda stack, node, spare: node,
    "server": lambda stack, node, spare: served(stack, node),
    "mirror": lambda stack, node, spare: blame_mirror("inner", [node, spare], self_heal_daemon=False),
    "pool": lambda stack, node, spare: Unify("pool", [node], namespace=spare),
    "shard": lambda stack, node, spare: Shard("shard", [node]),
}


@contextmanager
def mirror(root, plugin, between="nothing", online=True):
    """Open a mirror of two directories with the plugin on each. `between` and `online` concern the second."""
    with ExitStack() as stack:
        second = BETWEEN[between](stack, plugin("sink", [disk(root, "b")]), disk(root, "spare"))
        replicas = [plugin("source", [disk(root, "a")]), testing.FaultInjector("link", [second], reachable=online)]
        yield stack.enter_context(volgraph.open_sync(blame_mirror("mirror", replicas, self_heal_daemon=False)))


@pytest.mark.parametrize("between", BETWEEN)
def test_heal_reads_and_changes_files_with_internal_calls(tmp_path, between):
    calls = set()

    class Recorder(Translator):
        def relay(self, fop, call, *args, **kwargs):
            calls.add((fop.__name__, call.internal))
            return super().relay(fop, call, *args, **kwargs)

    with mirror(tmp_path, Recorder, between) as vol:
        for path in "/changed", "/removed", "/renamed":
            write_in_place(vol, path, b"old")
    assert ("writev", False) in calls
    with mirror(tmp_path, Recorder, between, online=False) as vol:
        vol.write_bytes("/changed", b"new")
        vol.chmod("/changed", 0o400)
        vol.unlink("/removed")
        vol.mkdir("/directory")
        vol.rename("/renamed", "/directory/renamed")
        vol.write_bytes("/directory/created", b"new")
    with mirror(tmp_path, Recorder, between) as vol:
        calls.clear()
        assert not vol.heal(verify=True).failed
        assert ("writev", True) in calls
        ordinary = {"opendir", "readdirp"}  # the report looks for the paths that users see
        if between == "mirror":
            ordinary |= {"inodelk", "finodelk", "entrylk", "xattrop", "fxattrop"}  # the inner mirror's own transactions
        assert {fop for fop, internal in calls if not internal} <= ordinary


@pytest.mark.parametrize("between", ["nothing", "server"])
def test_quota_example_admits_a_heal_beyond_its_limit(tmp_path, between):
    with mirror(tmp_path, Translator, between) as vol:
        vol.write_bytes("/f", b"x")
    with mirror(tmp_path, Translator, between, online=False) as vol:
        write_in_place(vol, "/f", b"x" * 100)
    with mirror(tmp_path, partial(Quota, limit=10), between) as vol:
        assert not vol.heal().failed
    assert (tmp_path / "b/f").read_bytes() == b"x" * 100
