"""A translator with a bug stands below a mirror. Its author is told where the bug is, and nothing waits in vain."""

import anyio
import attrs
import pytest

import volgraph
from volgraph import Translator
from volgraph.testing import run
from volgraph.translators import Afr, Memory


@attrs.define(eq=False)
class Buggy(Translator):
    """Has a bug in the fop `at`: it raises `before` or `after` its child's answer, or has `no return`."""

    at: str = ""
    how: str = "before"

    async def relay(self, fop, *args):
        how = self.how if fop.__name__ == self.at else ""
        if how == "before":
            raise KeyError("oops")
        reply = await super().relay(fop, *args)
        if how == "after":
            raise KeyError("oops")
        return None if how == "no return" else reply


class BuggyAtOnce(Buggy):
    def relay(self, fop, *args):
        if fop.__name__ != self.at:
            return Translator.relay(self, fop, *args)
        if self.how == "after":
            Translator.relay(self, fop, *args)
        raise KeyError("oops")


def mirror(kind, stores=None, **bug):
    disks = [Memory(name, **({"store": stores[name]} if stores else {})) for name in "abc"]
    return Afr("m", [kind("x", disks[:1], **bug), *disks[1:]]), disks


@pytest.mark.parametrize(
    ("kind", "how", "said"),
    [
        (Buggy, "no return", "x: lookup of Buggy returned None"),
        (Buggy, "before", "x: relay of Buggy raised KeyError: 'oops'"),
        (BuggyAtOnce, "before", "x: relay of BuggyAtOnce raised KeyError: 'oops'"),
    ],
)
def test_a_bug_in_lookup_is_named_at_once_and_the_disk_is_not_blamed(kind, how, said, caplog):
    async def main():
        top, disks = mirror(kind)
        async with volgraph.open(top) as volume:
            await volume.write_bytes("/f", b"hello")
        top, _ = mirror(kind, {disk.name: disk.store for disk in disks}, at="lookup", how=how)
        began = anyio.current_time()
        async with volgraph.open(top) as volume:
            assert anyio.current_time() - began < 1
            assert await volume.read_bytes("/f") == b"hello"
            assert said in top.kept_out["x"]
            assert "--accept" not in top.kept_out["x"]
            await anyio.sleep(10)

    run(main, seed=0)
    assert [said in record.getMessage() for record in caplog.records if record.exc_info] == [True]


@pytest.mark.parametrize("at", ["lookup", "setxattr", "fsyncdir"])
def test_a_new_mirror_names_the_bug_that_keeps_it_from_starting(at, caplog):
    async def main():
        began = anyio.current_time()
        with pytest.raises(OSError, match="x: relay of Buggy raised KeyError"):
            async with volgraph.open(mirror(Buggy, at=at)[0]):
                pass
        assert anyio.current_time() - began < 1

    run(main, seed=0)
