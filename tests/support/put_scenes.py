"""Checks of `put`: on any stack, and on three simulated servers with faults aimed at its rename."""

import errno
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from unittest import mock

import anyio
import pytest

import volgraph
from tests.support.listings import raw_listdir
from tests.support.rules import blame_mirror
from volgraph import VersionConflictError, testing
from volgraph.graph import Call, Fd
from volgraph.translators import Afr, Client, Memory, Server, Trash
from volgraph.translators.common.data_loss import FILES_MAX
from volgraph.translators.storage import permissions as acl
from volgraph.vfs.put import StagedFile, Upload

PATH = "/d/file"
ANOTHER_TOP = "volume new\n type features/locks\n subvolumes mirror\nend-volume\n"
"""Appended to a spec, this makes a reload replace all nodes."""
DAY = 24 * 3600
ACL = acl.packed(
    [
        acl.AclEntry(acl.USER_OBJ, 6),
        acl.AclEntry(acl.USER, 4, 1234),
        acl.AclEntry(acl.GROUP_OBJ, 0),
        acl.AclEntry(acl.MASK, 4),
        acl.AclEntry(acl.OTHER, 0),
    ]
)


def recommended(children):
    return Afr.recommended("mirror", children)


def under_trash(children):
    return Trash("trash", [recommended(children)])


async def read(vol, path=PATH):
    async with vol.open(path) as file:
        return await file.read(), file.version


async def append(vol, word):
    """Append with a conditional put, and return its outcome."""
    data, version = await read(vol)
    try:
        await vol.put(PATH, data + b" " + word, if_version=version)
    except VersionConflictError:
        return "conflict"
    except OSError as error:
        verdict = volgraph.nothing_changed(error), "outcome is unknown" in str(error)
        return {(True, False): "refused", (False, True): "unknown"}[verdict]
    return "stored"


async def check_replacement(vol, checks_conditions):
    await vol.mkdir("/d")
    await vol.write_bytes(PATH, b"written in place")
    await vol.setxattr(PATH, acl.ACCESS, ACL)
    assert await append(vol, b"one") == ("stored" if checks_conditions else "refused")
    for data in (testing.payload(150_000, 0), b"", b"-"):
        version = await vol.put(PATH, data)
        assert await read(vol) == (data, version)
    assert (await raw_listdir(vol, "/d"), await vol.getxattr(PATH, acl.ACCESS)) == (["file"], ACL)
    if checks_conditions:
        with mock.patch.object(Upload, "_check_target"):

            async def overtaken():
                await vol.put(PATH, b"rival")
                yield b"late"

            with pytest.raises(VersionConflictError):  # from the rename itself
                await vol.put(PATH, overtaken(), if_version=version)
        assert await vol.read_bytes(PATH) == b"rival"


class Scene:
    """`one` is the client under test, and `two` its rival. Each method is an event."""

    def __init__(self, servers):
        self.network = testing.SimNetwork(0, (0.0002, 0.002))
        self.disks = {name: Memory(name) for name in servers}
        self.seams = {host: testing.simulated(0, host, self.network) for host in (*servers, "one", "two")}

    async def rival(self):
        assert await append(self.two, b"two") == "stored"

    async def removal(self):
        await self.two.unlink(PATH)

    async def power_loss(self):
        for name, disk in self.disks.items():
            disk.crash("synced")
            disk.restart()
            for client in ("one", "two"):
                self.network.cut(client, name)
        await anyio.sleep(8)

    async def other_sync(self):
        """Another call of the same client gets the one report of a loss."""
        with suppress(OSError):
            await self.one.fsync("/d")

    async def lost_reply(self):
        raise OSError(errno.ENOTCONN, "injected")

    async def reset(self):
        for name in self.disks:
            self.network.cut("one", name)
        await self.lost_reply()

    async def outage(self):
        for name in self.disks:
            self.network.refuse(name)
        await self.reset()

    async def scrub_next_day(self):
        """The clock of `one` stands still, as in a paused virtual machine."""
        for host in self.seams.keys() - {"one"}:
            self.seams[host].clock.skew_seconds += DAY + 1
        await self.two.heal(verify=True)
        assert await raw_listdir(self.two, "/d") == ["file"]

    async def temporary_removed(self):
        (name,) = set(await raw_listdir(self.two, "/d")) - {"file"}
        await self.two.unlink(f"/d/{name}")

    async def play(self, events):
        """Append with `one`, with these events in place of its first rename. Return the outcome and the contents."""
        real, waiting = Upload._send_rename, [events]

        async def send_rename(upload):
            if upload._volume is not self.one or not waiting:
                return await real(upload)
            upload._caller.changing(volgraph.Translator.rename)  # a request that is lost counts as sent
            for event in waiting.pop().split():
                await (real(upload) if event == "rename" else getattr(self, event)())
            return None

        with mock.patch.object(Upload, "_send_rename", send_rename):
            outcome = await append(self.one, b"one")
        for name in self.disks:
            self.network.accept_again(name)
        await anyio.sleep(5)
        assert set(await raw_listdir(self.two, "/d")) <= {"file"}, "a temporary file is left"
        if outcome == "stored":
            await self.power_loss()
        return outcome, await self.two.read_text(PATH) if await self.two.exists(PATH) else None


@asynccontextmanager
async def scene(stack=recommended, servers="abc", reloadable=False):
    made = Scene(servers)
    async with AsyncExitStack() as exits:

        def start(host, top):
            if reloadable and host == "one":
                made.spec = volgraph.to_spec(top).to_vol()
                return exits.enter_async_context(volgraph.open(made.spec, seams=made.seams[host], reloadable=True))
            return exits.enter_async_context(volgraph.open(top, seams=made.seams[host]))

        def clients():
            return [Client(name, remote_host=f"{name}:24007", remote_subvolume=name) for name in servers]

        for name, disk in made.disks.items():
            await start(name, Server("server", [disk], listen_port=24007, auth={name: "*"}))
        made.one, made.two = await start("one", stack(clients())), await start("two", stack(clients()))
        await made.one.mkdir("/d")
        await made.one.put(PATH, b"-")
        yield made


EXPECTED = {
    "rename": ("stored", "- one"),
    "rival rename": ("conflict", "- two"),
    "removal rename": ("conflict", None),
    "rename rival": ("stored", "- one two"),
    "rename reset": ("stored", "- one"),
    "reset": ("stored", "- one"),
    "rename rival lost_reply": ("stored", "- one two"),
    "rival lost_reply": ("conflict", "- two"),
    "rename outage": ("unknown", "- one"),
    "rename power_loss": ("stored", "- one"),
    "rename power_loss other_sync": ("stored", "- one"),
    "rename power_loss other_sync rival": ("conflict", "- two"),
    "scrub_next_day rival lost_reply": ("unknown", "- two"),
    "rename power_loss other_sync scrub_next_day rival": ("unknown", "- two"),
    "temporary_removed rival rename": ("unknown", "- two"),
    "temporary_removed lost_reply": ("unknown", "-"),
}
"""For each sequence of events, the outcome of the put and the final contents."""


async def check(events, *args):
    async with scene(*args) as made:
        result = await made.play(events)
    assert result == EXPECTED[events], f"{events}: {result}"


async def partitioned_pair_acknowledges_at_most_one_writer():
    async with scene(lambda children: blame_mirror("mirror", children), "ab") as made:
        for link in (("one", "b"), ("two", "a")):
            made.network.partition(*link)
            made.network.cut(*link)
        await anyio.sleep(5)
        outcomes = [await append(made.one, b"one"), await append(made.two, b"two")]
    assert outcomes.count("stored") < 2, "both writers have replaced the same version"


async def concurrent_puts_survive_power_loss(callers=8):
    """All servers lose power at the moment when a given number of concurrent puts have returned."""

    async def put(path, data):
        with suppress(OSError):
            await made.one.put(path, data)
            if len(stored) < returned:
                stored.append(path)
                if len(stored) == returned:
                    await made.power_loss()

    async def slow_fsyncdir(*args):
        await anyio.sleep(0.05)  # longer than the rest of a put that would not wait for it
        return await fsyncdir(*args)

    fsyncdir = Memory.fsyncdir
    with mock.patch.object(Memory, "fsyncdir", slow_fsyncdir):
        async with scene() as made:
            for returned in (1, 3, 5, callers):
                stored, data = [], b"%d" % returned
                async with anyio.create_task_group() as group:
                    for number in range(callers):
                        group.start_soon(put, f"/d/{number}", data)
                        await anyio.sleep(0.001)
                for path in stored:
                    assert await made.two.exists(path), f"{path} is lost"
                    assert await made.two.read_bytes(path) == data, f"{path} is outdated"


async def forgotten_and_lost_before_the_sync(cause):
    """The temporary file of a small put keeps its size but loses its data, after a reload or many other changes."""
    sync_inline = StagedFile._sync_inline

    async def after_the_loss(staged, inline):
        if cause == "reload":
            await made.one.reconfigure(made.spec + ANOTHER_TOP)
        else:
            made.one._caller.operations += FILES_MAX // 4
        for disk in made.disks.values():
            await disk.writev(Call(), Fd(staged.loc.gfid), bytes(len(inline.data)), 0)
        await sync_inline(staged, inline)

    async with scene(reloadable=True) as made:
        with mock.patch.object(StagedFile, "_sync_inline", after_the_loss), suppress(OSError):
            await made.one.put(PATH, b"new")
        assert await made.two.read_bytes(PATH) == b"-", "a file that has lost its data was stored"
