"""`nothing_changed` judges the whole call, and is false without evidence."""

import errno
import io
import pickle
from contextlib import suppress

import anyio
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph import fail, nothing_changed
from volgraph.graph.runtime.running import CHANGING_FOPS
from volgraph.testing import OK, REPLY_LOST, FaultInjector, Where, short
from volgraph.translators import Afr, Memory, Shard, Trash, WriteBehind
from volgraph.translators.base import ChangeHook, Files
from volgraph.vfs.file import IO_BYTES_MAX

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

CHANGES = {
    "write_bytes": ("/new", b"new"),
    "write_text": ("/f", "new"),
    "open": ("/new", "xb"),
    "mkdir": ("/new",),
    "makedirs": ("/new/below",),
    "mknod": ("/new",),
    "link": ("/f", "/new"),
    "symlink": ("f", "/new"),
    "replace": ("/f", "/new"),
    "remove": ("/f",),
    "removedirs": ("/d",),
    "rmtree": ("/",),
    "chmod": ("/f", 0o600),
    "utime": ("/f",),
    "truncate": ("/f", 0),
    "setxattr": ("/f", "user.k", b"v"),
    "removexattr": ("/f", "user.k"),
}


@pytest.fixture
def link():
    return FaultInjector("link", [Memory("disk")])


async def error_of(call):
    with pytest.raises(OSError) as caught:
        await call
    return caught.value


def is_refused(method, *args):
    with pytest.raises(OSError) as caught:
        method(*args)
    return nothing_changed(caught.value)


def after_fop(node, name, action):
    fop = getattr(node, name)

    async def wrapped(*args):
        reply = await fop(*args)
        action()
        return reply

    setattr(node, name, wrapped)


@pytest.mark.parametrize("method", CHANGES)
def test_change_is_refused_in_outage_and_unknown_after_lost_reply(method, link):
    with volgraph.open_sync(link) as vol:
        vol.write_bytes("/f", b"old")
        vol.mkdir("/d")
        link.reachable = False
        assert is_refused(getattr(vol, method), *CHANGES[method])
        link.reachable = True
        link.watch(lambda moment: REPLY_LOST if moment.fop in CHANGING_FOPS - {"open"} else OK)
        assert not is_refused(getattr(vol, method), *CHANGES[method])


def test_other_exceptions_are_not_refusals():
    assert not any(map(nothing_changed, (fail(errno.ENOTCONN), TimeoutError(), KeyboardInterrupt())))


async def test_verdict_survives_pickling(scratch):
    assert nothing_changed(pickle.loads(pickle.dumps(await error_of(scratch.unlink("/none")))))


@pytest.mark.both_loops
async def test_changes_of_other_tasks_do_not_count():
    class Slow(volgraph.Translator):
        async def lookup(self, call, loc):
            await anyio.sleep(loc.name == b"none")
            return await self.child.lookup(call, loc)

    async with volgraph.open(Slow("slow", [Memory("disk")])) as vol, anyio.create_task_group() as tasks:
        tasks.start_soon(vol.mkdir, "/d")
        assert nothing_changed(await error_of(vol.unlink("/none")))
        assert await vol.exists("/d")


@pytest.mark.parametrize(("fop", "method", "args"), [("unlink", "unlink", ["/f"]), ("mknod", "write_text", ["/g", ""])])
async def test_attempt_before_estale_counts(fop, method, args):
    def gone(*_):
        raise fail(errno.ENOENT)

    def stale():
        vol.graph.top.open = vol.graph.top.mknod = gone
        raise fail(errno.ESTALE)

    async with volgraph.open(Memory("disk")) as vol:
        await vol.write_bytes("/f", b"old")
        after_fop(vol.graph.top, fop, stale)
        error = await error_of(getattr(vol, method)(*args))
        assert (error.errno, nothing_changed(error)) == (errno.ENOENT, False)


async def test_short_write_counts(link):
    async with volgraph.open(blame_mirror("mirror", [link])) as vol:
        file = await vol.open("/f", "wb")
        link.fates = {Where("writev"): short(1)}
        after_fop(vol.graph.top, "writev", link.go_down)
        assert not nothing_changed(await error_of(file.write(b"text")))
        assert nothing_changed(await error_of(file.write(b"text")))
        assert not nothing_changed(await error_of(file.fsync()))
        assert not nothing_changed(await error_of(file.close()))


async def test_quorum_that_returns_during_the_call_counts(link):
    async with volgraph.open(blame_mirror("mirror", [link])) as vol:
        file, writev = await vol.open("/f", "wb"), vol.graph.top.writev

        async def flapping(*args):
            link.come_up()
            await anyio.sleep(1)
            await writev(*args)
            link.go_down()
            return await writev(*args)

        link.go_down()
        vol.graph.top.writev = flapping
        assert not nothing_changed(await error_of(file.write(b"text")))
        assert link.child.image()["/f"].content == b"text"


class Plugin(volgraph.Translator):
    def writev(self, *args):
        return self.child.writev(*args)


class Reader(volgraph.Translator):
    def readv(self, *args):
        return self.child.readv(*args)


class Counters(volgraph.Translator):
    def fxattrop(self, *args):
        return self.child.fxattrop(*args)


class Declared(Plugin):
    defers_changes = False


class Derived(Declared):
    writev = Plugin.writev


class Hook(ChangeHook):
    async def around(self, change, apply):
        return await apply()


@pytest.mark.parametrize(
    ("layers", "expected"),
    [
        ([volgraph.Translator], True),
        ([Reader, Trash], True),
        ([Shard, Reader], True),
        ([Declared], True),
        ([WriteBehind], True),
        ([Counters], True),
        ([Shard, Counters], False),  # one step of a sharded write is an xattrop
        ([Derived], False),
        ([Hook], False),
    ],
)
async def test_refusal_passes_the_layers_that_cannot_keep_the_write(layers, expected):
    bricks = [Memory(name) for name in "abc"]
    top = Afr.recommended("mirror", bricks)
    for layer in reversed(layers):
        top = layer(layer.__name__, [top])
    async with volgraph.open(top) as vol:
        file = await vol.open("/f", "ab")
        bricks[0].crash()
        bricks[1].crash()
        assert nothing_changed(await error_of(file.write(b"text"))) == expected


@pytest.mark.parametrize("top", [Plugin, lambda *args: WriteBehind(*args, active=True)], ids=["plugin", "write-behind"])
async def test_write_to_node_that_may_keep_it_is_not_refused(top, link):
    async with volgraph.open(top("top", [blame_mirror("mirror", [link])])) as vol:
        file = await vol.open("/f", "wb")
        await file.write(b"stored")
        link.go_down()
        with suppress(OSError):
            await file.write(b"deferred")
        await anyio.sleep(1)
        assert not nothing_changed(await error_of(file.write(b"text")))


async def test_refusal_inside_a_plugin_does_not_reach_its_caller(scratch):
    async with volgraph.open(Memory("disk")) as vol:
        assert not nothing_changed(await error_of(Files(vol.graph.top).unlink("/none")))
        vol.graph.top.flush = lambda *_: scratch.unlink("/none")
        assert not nothing_changed(await error_of(vol.write_bytes("/f", bytes(IO_BYTES_MAX))))
        assert not nothing_changed(await error_of((await vol.open("/f", "wb")).close()))


@pytest.mark.slow
@pytest.mark.parametrize("method", ["write", "pwrite", "writelines"])
def test_earlier_pieces_of_blocking_write_count(method, link):
    data = bytearray(IO_BYTES_MAX + 1)
    args = {"write": [data], "pwrite": [data, 0], "writelines": [[b"a", bytes(data)]]}[method]
    with volgraph.open_sync(blame_mirror("mirror", [link])) as vol:
        file = vol.open("/f", "wb")
        after_fop(vol.graph.top, "writev", link.go_down)
        assert [is_refused(getattr(file, method), *args) for _ in range(2)] == [False, True]


def test_buffered_file_is_never_refused(link):
    with volgraph.open_sync(blame_mirror("mirror", [link])) as vol:
        file = vol.open("/f", "wb", buffering=16)
        after_fop(vol.graph.top, "writev", link.go_down)
        file.write(b"buffered")
        assert not is_refused(file.write, bytes(100))
        assert not is_refused(file.close)


def test_fsspec_call_is_never_refused(tmp_path):
    import fsspec

    (tmp_path / "one.vol").write_text("volume disk\n type storage/memory\nend-volume\n")
    fs = fsspec.filesystem("volgraph", spec=str(tmp_path / "one.vol"))
    with fs.volume:
        assert not is_refused(fs.rmdir, "/none")


def test_copy_is_judged_as_a_whole(link, tmp_path):
    (tmp_path / "below").mkdir()
    with volgraph.open_sync(link) as vol:
        vol.mkdir("/to")
        vol.write_bytes("/to/below", b"not a directory")
        (tmp_path / "a").write_bytes(b"copied first")
        assert not is_refused(vol.copy_in, tmp_path, "/to")
        link.reachable = False
        assert is_refused(vol.copy_in, tmp_path, "/to")


@pytest.mark.parametrize("mirror", [Afr.recommended, blame_mirror], ids=["recommended", "blame"])
@pytest.mark.parametrize("method", CHANGES)
async def test_mirror_records_every_change_that_it_sends(method, mirror):
    links = [FaultInjector(name, [Memory(f"{name}-disk")]) for name in "abc"]
    async with volgraph.open(mirror("mirror", links)) as vol:
        await vol.write_bytes("/f", b"old")
        await vol.setxattr("/f", "user.k", b"old")
        await vol.mkdir("/d")

        def lose_reply():
            raise fail(errno.ENOTCONN)

        for name in CHANGING_FOPS - {"open"}:
            after_fop(vol.graph.top, name, lose_reply)
        assert not nothing_changed(await error_of(getattr(vol, method)(*CHANGES[method])))


# --- reads ------------------------------------------------------------------------------------------------------------


def test_failed_read_can_be_repeated(link):
    with volgraph.open_sync(link) as vol:
        vol.write_bytes("/f", b"one\ntwo\n")
        with vol.open("/f") as file:
            link.reachable = False
            for method in (vol.read_bytes, vol.read_text, vol.stat, vol.exists, vol.listdir, vol.listxattr, vol.open):
                assert is_refused(method, "/f")
            for method in (file.read, file.readline, file.stat, file.__next__, lambda: file.readinto(bytearray(1))):
                assert is_refused(method)
            assert not any(map(is_refused, (file.fsync, file.readlines, lambda: vol.fsync("/f"))))
            link.reachable = True
            assert file.read() == b"one\ntwo\n"


@pytest.mark.parametrize("size", [100, -1])
@pytest.mark.parametrize("is_own_buffer", [False, True])
def test_buffered_read_is_never_refused(link, is_own_buffer, size):
    with volgraph.open_sync(link) as vol:
        vol.write_bytes("/f", bytes(200))
        with io.BufferedReader(vol.open("/f"), 16) if is_own_buffer else vol.open("/f", buffering=16) as file:
            file.read(1)
            link.reachable = False
            assert not is_refused(file.read, size)  # the buffer has dropped 15 bytes
            link.reachable = True


@pytest.mark.parametrize("method", ["makedirs", "restore_trash", "copy_out"])
async def test_read_after_a_change_of_the_same_call_counts(link, method, tmp_path):
    async with volgraph.open(Trash("trash", [link])) as vol:
        await vol.makedirs("/d/e")
        await vol.write_bytes("/d/e/f", b"text")
        await vol.unlink("/d/e/f")
        after_fop(vol.graph.top, "readdirp" if method == "copy_out" else "mkdir", link.go_down)
        calls = {
            "makedirs": lambda: vol.makedirs("/new/below"),
            "restore_trash": lambda: vol.restore_trash("/d", to="/new"),
            "copy_out": lambda: vol.copy_out("/d", tmp_path / "out"),
        }
        assert not nothing_changed(await error_of(calls[method]()))
