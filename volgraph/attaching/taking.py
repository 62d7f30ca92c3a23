"""At the start of a volume: own its disks, or attach to the program that has them."""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from weakref import WeakSet

import anyio

from volgraph.graph import Graph
from volgraph.graph.graph import exported_volume
from volgraph.translators.storage.posix.owner import Taken

from ..overlaps import bricks_of, overlaps
from ..shell_words import spec_words
from .owners_process import is_stopped, why_silent
from .plugin_settings import settings_of, warn_of_uncompared

log = logging.getLogger("volgraph")

FIRST_PAUSE_SECONDS = 0.005
PAUSE_SECONDS_MAX = 0.1
TELL_SECONDS = 0.5
_owning: WeakSet[Graph] = WeakSet()
"""Graphs of this process that have disks."""
BRIEF_SECONDS = 1.0
"""When a command opens its door. Most have ended by then."""


async def entered_or_attached(stack: AsyncExitStack, graph: Graph, wait: float, brief: bool) -> Graph:
    """Enter a graph with local disks, or one that uses the volume of the program that has them."""
    prepare_door(graph)
    used = await taken(graph, wait)
    try:
        await stack.enter_async_context(used)
    except Taken as busy:  # a new brick, or one on a disk that may hang: they are locked only when they are opened
        used = await _attached_late(graph, busy, wait)
        await stack.enter_async_context(used)
    if used is graph:
        _owning.add(graph)
        stack.callback(_owning.discard, graph)
        _open_door(graph, BRIEF_SECONDS if brief else 0)
    return used


async def _attached_late(graph: Graph, busy: Taken, wait: float) -> Graph:
    """A graph that uses the volume of the program that has the disks. That program may have its disks already, and open
    its door a moment later."""
    clock = graph.seams.clock
    until = clock.monotonic() + wait
    while True:
        attached = await attach(graph, busy, until - clock.monotonic())
        if attached is not None:
            return attached
        if busy.record.get("door") != "1" or clock.monotonic() >= until:
            raise busy
        await clock.sleep(PAUSE_SECONDS_MAX)


@asynccontextmanager
async def owned(graph: Graph, wait: float) -> AsyncIterator[None]:
    """Enter a graph for a program that stays, such as `volgraph keep`: others use the volume through it. EBUSY: the
    disks stay in use for so long. A command may have them for a moment; after `TELL_SECONDS` the log says who is waited
    for."""
    prepare_door(graph)
    clock = graph.seams.clock
    began, told = clock.monotonic(), False
    until = began + wait
    while True:
        try:
            graph.claim()
            break
        except Taken as busy:
            refuse_own(graph, busy)
            if clock.monotonic() >= until or is_stopped(_pid(busy)):
                raise refused_for_good(busy) from None
            if not told and clock.monotonic() >= began + TELL_SECONDS:
                told = True
                log.warning("%s; this program waits %g s for its end", busy.filename, wait)
        await clock.sleep(PAUSE_SECONDS_MAX)
    async with graph:
        _open_door(graph)
        yield


def refused_for_good(busy: Taken) -> OSError:
    """The error for a program that must have the disks itself."""
    pid = _pid(busy)
    return _refusal(busy, why_silent(pid) if is_stopped(pid) else "let that program end first")


def _pid(busy: Taken) -> int:
    """0: it is not known, or belongs to another machine."""
    pid, here = busy.record.get("pid", ""), busy.record.get("host", "") == os.uname().nodename
    return int(pid) if here and pid.isascii() and pid.isdecimal() else 0


def prepare_door(graph: Graph) -> None:
    """Before the graph starts. Others compare their settings with those of this moment."""
    graph.has_door = True
    for node in graph.nodes:
        settings_of(node)


def _open_door(graph: Graph, after: float = 0) -> None:
    from .door import Door

    graph.tasks.start_daemon(Door(graph).stand_open(after))


async def taken(graph: Graph, wait: float) -> Graph:
    """The graph to use. This one, if its disks are free: from now on they are locked. Otherwise one that uses the
    volume of the program that has them.

    Waits for a program that has just started, and for a command that ends within a second. EBUSY: the disks stay in
    use; the error says by whom, and what helps.
    """
    clock = graph.seams.clock
    until, pause = clock.monotonic() + wait, FIRST_PAUSE_SECONDS
    while True:
        try:
            graph.claim()
            return graph
        except Taken as busy:
            left = until - clock.monotonic()
            attached = await attach(graph, busy, left)
            if attached is not None:
                return attached
            if left <= 0:
                raise _refusal(busy, "it lets no other program in: wait until it has ended") from None
        await clock.sleep(min(pause, left))
        pause = min(2 * pause, PAUSE_SECONDS_MAX)


async def attach(graph: Graph, busy: Taken, seconds: float) -> Graph | None:
    """A graph that uses the volume of the program that has the disks. None: it does not answer yet. EBUSY: it never
    will."""
    refuse_own(graph, busy)
    if "door" not in busy.record and busy.record.get("clean") == "0":  # else the new owner has yet to write its record
        raise _refusal(busy, "it runs an earlier version of volgraph, which shares its disks by `volgraph serve` only")
    if busy.record.get("door") != "1":
        return None
    from .asking import NO_DOOR, ask
    from .description import described, difference
    from .outliving import Outliving

    try:
        with anyio.fail_after(max(seconds, 1.0)):
            there = await ask(graph.seams, list(bricks_of(graph).values()), "volume")
    except TimeoutError:
        raise _refusal(busy, f"it does not answer: {why_silent(_pid(busy))}") from None
    except PermissionError:
        raise _refusal(busy, "another user runs it, who lets others in by `volgraph mount --allow-other`") from None
    except OSError as error:
        if error.errno in (*NO_DOOR, errno.ENOTCONN):
            return None
        raise
    if what := difference(described(exported_volume(graph.top)), there):
        raise _refusal(busy, f"its spec is another one: {what}. Open it with the same spec, or let that program end")
    warn_of_uncompared(graph.nodes)
    return Outliving.instead_of(graph, busy.record.get("pid", "0"))


def _refusal(busy: Taken, why: str) -> OSError:
    return OSError(errno.EBUSY, f"{busy.filename}; {why}")


def refuse_own(graph: Graph, busy: Taken) -> None:
    """A program that waited for its own disks would wait for ever. If another brick of this graph has the directory,
    the spec is wrong."""
    if busy.record and not busy.ours:
        return
    bricks = bricks_of(graph)
    for brick, how, other in overlaps(bricks):
        mistake = f"the directory {bricks[brick]} of brick '{brick}' {how} that of brick '{other}'"
        raise OSError(errno.EINVAL, f"{mistake}: give each brick a directory of its own, beside the others")
    if busy.ours:
        raise _refusal(busy, f"that is this process{_what_helps(graph)}")


def _what_helps(graph: Graph) -> str:
    """Volumes of one process share their disks if they have the same spec, and if `connect_sync` or fsspec opened
    them. So one of the two is missing."""
    from .description import described, difference

    bricks = set(map(os.path.realpath, bricks_of(graph).values()))
    for other in list(_owning):
        if bricks & set(map(os.path.realpath, bricks_of(other).values())):
            here, there = exported_volume(graph.top), exported_volume(other.top)
            what = difference(described(here), described(there))
            if not what and here.name != there.name:
                what = f"there {here.name} is a part of {there.name}"
            if what:
                return f", with another spec: {what}. Close the other volume first"
    keep = spec_words(graph).command("keep")
    return f", on another event loop: open both with `volgraph.connect_sync`, or let `{keep}` run beside this program"
