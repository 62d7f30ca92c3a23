"""The owner of the bricks dies during a call, and a third process reaches the next owner before the caller does."""

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

import anyio
import attrs
import pytest

import volgraph
from tests.support.rules import blame_plan
from tests.support.sharing.one_machine import OneMachine
from volgraph import Volume
from volgraph.graph import FOPS, ROOT_GFID, Call, Fd, FopKind, Loc, ReplyFuture, is_outcome_unknown
from volgraph.graph.xdata import FRESH_GFID_KEY
from volgraph.sharing.client import OwnerClient
from volgraph.sharing.repeats import RULES, Repeat, rule_for
from volgraph.testing import afr, brick, run
from volgraph.translators.protocol.server.dispatch import Dispatcher

pytestmark = pytest.mark.linux

THREE = afr("mirror", brick("a"), brick("b"), brick("c"))
PAIR = afr("mirror", brick("a"), brick("b"))
BLAME = blame_plan("mirror", brick("a"), brick("b"))
LATE_SECONDS = 5.0
"""The caller's `reconnect-interval`."""
BEFORE = {"x": b"old!", "d": None}

type Action = Callable[[Volume], Awaitable[object]]


async def nothing(vol: Volume) -> None:
    pass


@attrs.define
class Scene:
    """Interrupts the first `fop` of a call, before or after it is applied."""

    fop: str
    is_applied: bool
    meanwhile: Action = nothing
    prepare: Action = nothing
    error: OSError | None = None
    files: dict[str, bytes | None] = attrs.field(factory=dict)
    requests: list[Call] = attrs.field(factory=list)
    """The calls of the fop that owners have received from the caller."""
    _is_third_busy: bool = False
    _was_cut_off: ReplyFuture[None] = attrs.field(factory=ReplyFuture)

    def play(self, call: Action, tree=THREE) -> Scene:
        with pytest.MonkeyPatch.context() as patch:
            run(lambda: self._main(call, tree, patch), 1)
        return self

    async def _main(self, call: Action, tree, patch: pytest.MonkeyPatch) -> None:
        async with anyio.create_task_group() as tasks, AsyncExitStack() as stack:
            machine = OneMachine(tree, 1, tasks)
            await machine.start()
            stack.push_async_callback(machine.stop)
            graphs = [await stack.enter_async_context(machine.client(host)) for host in ("caller", "third")]
            for graph in graphs:
                await graph.up(60)
            caller, third = map(Volume, graphs)
            await third.write_bytes("/x", b"old!")
            await third.setxattr("/x", "user.a", b"old")
            await third.mkdir("/d")
            await self.prepare(third)
            await anyio.sleep(60)  # the mirror has released its locks
            graphs[0].top.client.reconnect_interval = LATE_SECONDS
            self._arm(machine, patch)
            tasks.start_soon(self._take_over, machine, third)
            try:
                await call(caller)
            except OSError as error:
                self.error = error
            await anyio.sleep(60)
            for name in await third.listdir("/"):
                is_file = await third.isfile(name)
                self.files[name] = await third.read_bytes(name) if is_file else None

    def _arm(self, machine: OneMachine, patch: pytest.MonkeyPatch) -> None:
        start, succeed, doomed = Dispatcher.start, Dispatcher._succeed, []

        def cut_off() -> None:
            machine.network.crash(machine._owner.name)
            self._was_cut_off.resolve(None)

        def counting_start(dispatcher, procedure, call, *args):
            if procedure.fop == self.fop and not self._is_third_busy:
                self.requests.append(call)
                if len(self.requests) == 1:
                    doomed.append(dispatcher)
                    if not self.is_applied:
                        cut_off()
                        raise OSError(errno.EIO, "this reply is never delivered")
            return start(dispatcher, procedure, call, *args)

        def succeed_or_die(dispatcher, xid, procedure, *args):
            if procedure.fop == self.fop and dispatcher in doomed:
                cut_off()
            succeed(dispatcher, xid, procedure, *args)

        patch.setattr(Dispatcher, "start", counting_start)
        patch.setattr(Dispatcher, "_succeed", succeed_or_die)

    async def _take_over(self, machine: OneMachine, third: Volume) -> None:
        with anyio.fail_after(60):
            await self._was_cut_off
        await machine.end_owner(killed=True)
        await anyio.sleep(0.5)  # the caller's immediate attempt to reconnect fails
        await machine.restart("")
        self._is_third_busy = True
        with anyio.fail_after(LATE_SECONDS - 1):
            await self.meanwhile(third)
        self._is_third_busy = False

    @property
    def is_unknown(self) -> bool:
        error = self.error
        return bool(error and error.errno == errno.EIO and is_outcome_unknown(error)) and not volgraph.nothing_changed(
            error
        )


def through_file(use, mode="r+b", path="/x") -> Action:
    async def action(vol: Volume) -> None:
        async with vol.open(path, mode) as file:
            await use(file)

    return action


overwrite = through_file(lambda file: file.write(b"new!"))
create_x = through_file(lambda file: file.write(b"new!"), "xb")
create_y = through_file(lambda file: file.write(b"mine"), "xb", "/y")


def remove_y(vol: Volume):
    return vol.unlink("/y")


def test_every_fop_has_a_rule():
    assert RULES.keys() == FOPS.keys()


def test_no_change_is_repeated_unconditionally():
    changes = {fop for fop, kind in FOPS.items() if kind in (FopKind.DATA, FopKind.METADATA, FopKind.ENTRY)}
    assert {fop for fop in changes if RULES[fop] is Repeat.ALWAYS} == {"fsync"}


@pytest.mark.parametrize(
    ("fop", "args"),
    [
        ("open", (Loc(), os.O_WRONLY | os.O_TRUNC, Fd())),
        ("writev", (Fd(flags=os.O_APPEND), b"x", 0, 0)),
        ("writev", (Fd(), b"x", 0, os.O_APPEND)),
        ("fsetxattr", (Fd(), {"user.a": b""}, 1)),
    ],
)
def test_flags_forbid_a_repeat(fop, args):
    assert rule_for(fop, (Call(), *args)) is Repeat.NEVER


NEW = BEFORE | {"x": b"new!"}
BUILT_ON = {
    "writev": (through_file(lambda file: file.write(b"mine")), overwrite, NEW),
    "ftruncate": (through_file(nothing, "wb"), overwrite, NEW),
    "fallocate": (through_file(lambda file: file.allocate(0, 99)), lambda vol: vol.truncate("/x", 4), BEFORE),
    "setattr": (lambda vol: vol.chmod("/x", 0o666), lambda vol: vol.chmod("/x", 0o600), BEFORE),
    "setxattr": (lambda vol: vol.setxattr("/x", "user.a", b"1"), lambda vol: vol.removexattr("/x", "user.a"), BEFORE),
    "removexattr": (lambda vol: vol.removexattr("/x", "user.a"), lambda vol: vol.setxattr("/x", "user.a", b""), BEFORE),
    "unlink": (lambda vol: vol.unlink("/x"), create_x, NEW),
    "rmdir": (lambda vol: vol.rmdir("/d"), lambda vol: vol.mkdir("/d"), BEFORE),
    "rename": (lambda vol: vol.rename("/x", "/y"), create_x, NEW | {"y": b"old!"}),
    "link": (lambda vol: vol.link("/x", "/y"), remove_y, BEFORE),
    "create": (create_y, remove_y, BEFORE),
    "mknod": (lambda vol: vol.mknod("/y"), remove_y, BEFORE),
    "symlink": (lambda vol: vol.symlink("x", "/y"), remove_y, BEFORE),
    "mkdir": (lambda vol: vol.mkdir("/y"), lambda vol: vol.rmdir("/y"), BEFORE),
}


@pytest.mark.parametrize("fop", BUILT_ON)
def test_change_that_another_process_has_built_on_is_not_repeated(fop):
    call, meanwhile, files = BUILT_ON[fop]
    scene = Scene(fop, True, meanwhile).play(call)
    assert (scene.files, len(scene.requests), scene.is_unknown) == (files, 1, True)


@pytest.mark.parametrize("tree", [THREE, PAIR, BLAME], ids=["three", "pair", "blame"])
def test_unlink_spares_the_same_file_once_it_is_put_back(tree):
    scene = Scene("unlink", True, lambda vol: vol.rename("/y", "/x"), prepare=lambda vol: vol.link("/x", "/y"))
    scene.play(lambda vol: vol.unlink("/x"), tree)
    assert (scene.files, scene.is_unknown) == (BEFORE, True)


@pytest.mark.parametrize("fop", ["unlink", "rename", "link"])
def test_race_for_a_name_has_one_winner(fop):
    call = BUILT_ON[fop][0]
    assert Scene(fop, False, meanwhile=call).play(call).is_unknown


@pytest.mark.parametrize("tree", [THREE, PAIR, BLAME], ids=["three", "pair", "blame"])
@pytest.mark.parametrize(("fop", "files"), [("unlink", {"d": None}), ("rmdir", {"x": b"old!"})])
def test_removal_that_was_not_applied_is_repeated(fop, files, tree):
    scene = Scene(fop, False).play(BUILT_ON[fop][0], tree)
    assert (scene.files, len(scene.requests), scene.error) == (files, 2, None)


@pytest.mark.parametrize(
    ("fop", "contents"), [("create", b"mine"), ("mknod", b""), ("symlink", b"old!"), ("mkdir", None)]
)
def test_creation_is_acknowledged_by_its_gfid(fop, contents):
    scene = Scene(fop, True).play(BUILT_ON[fop][0])
    assert (scene.files, len(scene.requests), scene.error) == (BEFORE | {"y": contents}, 1, None)


def test_confirmed_create_does_not_truncate_again():
    def create(vol: Volume):
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
        return vol.graph.top.create(
            vol._caller.making(), Loc(parent=ROOT_GFID, name=b"y"), flags, 0o644, 0, Fd(flags=flags)
        )

    scene = Scene("create", True, through_file(lambda file: file.write(b"new!"), path="/y")).play(create)
    assert (scene.files, scene.error) == (BEFORE | {"y": b"new!"}, None)


@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize("fop", ["create", "writev", "fsetattr", "fsync", "rename", "fsyncdir"])
def test_put_succeeds_wherever_it_is_interrupted(fop, is_applied):
    scene = Scene(fop, is_applied).play(lambda vol: vol.put("/x", b"new!"))
    assert (scene.files, scene.error) == (NEW, None)


def test_removal_is_not_repeated_while_its_owner_lives(monkeypatch):
    """Only the connection has ended, so the first attempt may still be running."""
    monkeypatch.setattr(OwnerClient, "owner_id", b"the same")
    scene = Scene("unlink", False).play(lambda vol: vol.unlink("/x"))
    assert (scene.files, scene.is_unknown) == (BEFORE, True)


def test_repeated_creation_takes_a_new_gfid():
    first, second = Scene("create", False).play(lambda vol: vol.put("/x", b"new!")).requests
    assert first.asked("gfid-req") != second.asked("gfid-req") == second.asked(FRESH_GFID_KEY)


@pytest.mark.parametrize("is_applied", [True, False])
def test_write_bytes_repeats_its_own_rename(is_applied):
    scene = Scene("rename", is_applied).play(lambda vol: vol.write_bytes("/x", b"new!"))
    assert (scene.files, scene.error) == (NEW, None)


def test_put_keeps_the_version_that_has_followed_it():
    scene = Scene("rename", True, lambda vol: vol.put("/x", b"new!")).play(lambda vol: vol.put("/x", b"mine"))
    assert (scene.files, scene.error) == (NEW, None)


@pytest.mark.parametrize("seed", range(6))
def test_orderly_exit_fails_no_change(seed):
    """The owner stops while requests are on their way, and reports that it has not begun them."""

    async def main() -> None:
        async with anyio.create_task_group() as tasks:
            machine = OneMachine(THREE, seed, tasks)
            await machine.start()
            async with machine.client("caller") as graph:
                await graph.up(60)
                async with Volume(graph).open("/log", "a+b") as file:
                    for number in range(3):
                        async with anyio.create_task_group() as writers:
                            writers.start_soon(file.write, b"%d" % number)
                            await machine.end_owner(killed=False)
                            await machine.restart("")
                    assert await file.pread(9, 0) == b"012"
            await machine.stop()

    run(main, seed)
