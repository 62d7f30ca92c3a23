"""Ownership of a volume's bricks: acquiring them, attaching to their owner, or waiting to take them over."""

import errno
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from socket import gethostname

import anyio

from volgraph.graph import Graph, host
from volgraph.graph.admin import DiskBusy
from volgraph.graph.graph import exported_volume
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.processes import is_stopped, why_unresponsive
from volgraph.graph.status import Remedy, refusal
from volgraph.graph.status.text import remedies_of, with_remedies

from ..text import spec_words
from ..vfs.bricks import bricks_of, overlaps
from .control_socket import prepare_sharing, start_listener
from .owners import owning, wait_for_owner_loop
from .plugins import warn_of_uncompared
lazy from .client import FailoverClient
lazy from .fingerprint import described, difference
lazy from .rpc import NOT_LISTENING, ask
lazy from .successor import Successor

log = get_logger()

FIRST_PAUSE_SECONDS = 0.005
PAUSE_SECONDS_MAX = 0.1
REPORT_WAIT_SECONDS = 0.5
BRIEF_SECONDS = 1.0
"""How long a command delays opening its control sockets. Most commands have exited by then."""


async def enter_or_attach(stack: AsyncExitStack, graph: Graph, wait: float, brief: bool) -> Graph:
    """Enter a graph that has local bricks, or a graph attached to their owner. Return the one entered."""
    prepare_sharing(graph)
    used = await claim_or_attach(graph, wait)
    if used is graph:
        try:
            await stack.enter_async_context(_as_owner(graph, BRIEF_SECONDS if brief else 0))
            return graph
        except DiskBusy as busy:  # a new brick, or one that may hang, is locked only when it is opened
            used = await _attach_with_retry(graph, busy, wait)
    return await stack.enter_async_context(used)


@asynccontextmanager
async def _as_owner(graph: Graph, listen_after: float = 0) -> AsyncIterator[None]:
    if graph.options.dry_run:  # it releases the bricks again
        async with graph:
            yield
        return
    with owning(graph):
        async with graph:
            start_listener(graph, listen_after)
            yield


async def _attach_with_retry(graph: Graph, busy: DiskBusy, wait: float) -> Graph:
    """Return a graph attached to the owner. Retry for `wait` seconds, as the owner may not be listening yet."""
    clock = graph.seams.clock
    until = clock.monotonic() + wait
    while True:
        attached = await attach(graph, busy, until - clock.monotonic())
        if attached is not None:
            return attached
        if not busy.shares or clock.monotonic() >= until:
            raise busy
        await clock.sleep(PAUSE_SECONDS_MAX)


@asynccontextmanager
async def owned(graph: Graph, wait: float) -> AsyncIterator[None]:
    """Enter a graph as the owner of its bricks, for a long-running process such as `volgraph keep`.

    A command may hold the bricks briefly, so this waits, and logs the holder after `REPORT_WAIT_SECONDS`. Raise EBUSY
    if they are still in use after `wait` seconds, or if the holder is suspended or is this process.
    """
    prepare_sharing(graph)
    clock = graph.seams.clock
    began, logged = clock.monotonic(), False
    until = began + wait
    while True:
        try:
            graph.claim()
            break
        except DiskBusy as busy:
            _check_overlaps(graph, busy)
            if busy.ours or clock.monotonic() >= until or is_stopped(_pid(busy)):
                raise ownership_error(busy) from None
            if not logged and clock.monotonic() >= began + REPORT_WAIT_SECONDS:
                logged = True
                log.warning("%s; waiting up to %g s for it to exit", busy.filename, wait)
        await clock.sleep(PAUSE_SECONDS_MAX)
    async with _as_owner(graph):
        yield


def ownership_error(busy: DiskBusy) -> OSError:
    """Return the EBUSY error for a process that must own the bricks itself."""
    pid = _pid(busy)
    return _refusal(busy, "", why_unresponsive(pid) if is_stopped(pid) else "stop that process first")


def _pid(busy: DiskBusy) -> int:
    """Return the owner's pid, or 0 if it is unknown or on another machine."""
    return busy.pid if busy.host == gethostname() else 0


async def claim_or_attach(graph: Graph, wait: float) -> Graph:
    """Lock the bricks and return `graph`, or return a graph attached to their owner.

    This waits for an owner that has just started, and for a command that exits within a second. Raise EBUSY, naming the
    holder and a remedy, if the bricks stay unavailable.
    """
    clock = graph.seams.clock
    until, pause = clock.monotonic() + wait, FIRST_PAUSE_SECONDS
    while True:
        try:
            graph.claim()
            return graph
        except DiskBusy as busy:
            left = until - clock.monotonic()
            attached = await attach(graph, busy, left)
            if attached is not None:
                return attached
            if left <= 0:
                raise _refusal(busy, "it does not share its bricks", "wait until it has exited") from None
        await clock.sleep(min(pause, left))
        pause = min(2 * pause, PAUSE_SECONDS_MAX)


async def attach(graph: Graph, busy: DiskBusy, seconds: float) -> Graph | None:
    """Return a graph attached to the owner, or None if it is not listening yet.

    Raise EPROTONOSUPPORT if the owner has another protocol number, and EBUSY if it is unusable for another reason.
    """
    host.require_linux(f"{busy.filename}; sharing local bricks", "export the volume with volgraph serve")
    _check_overlaps(graph, busy)
    if not busy.shares:
        return None
    try:
        with anyio.fail_after(max(seconds, 1.0)):
            await wait_for_owner_loop(graph)
            there = await ask(graph.seams, list(bricks_of(graph).values()), "volume")
    except TimeoutError:
        raise _refusal(busy, "it does not reply", why_unresponsive(_pid(busy))) from None
    except PermissionError:
        raise _refusal(busy, "another user runs it", "that user can share it by volgraph mount --allow-other") from None
    except OSError as error:
        if error.errno in (*NOT_LISTENING, errno.ENOTCONN):
            return None
        if error.errno == errno.EPROTONOSUPPORT:
            raise refusal(error.errno, f"{busy.filename}; {error.strerror}") from None
        raise
    if what := difference(described(exported_volume(graph.top)), there):
        if busy.ours:
            raise _refusal(busy, f"that is this process, with another spec: {what}", "close the other volume first")
        refused = _refusal(busy, f"it uses another spec: {what}", "use the same spec, or stop that process")
        reload = Remedy("if you have edited the spec, to apply it", ("volgraph", "reload", spec_words(graph).name))
        raise with_remedies(refused, (reload, *remedies_of(refused)))
    warn_of_uncompared(graph.nodes)
    return FailoverClient.instead_of(graph, str(busy.pid))


def _refusal(busy: DiskBusy, why: str, hint: str) -> OSError:
    return refusal(errno.EBUSY, f"{busy.filename}; {why}" if why else busy.filename, Remedy(hint))


def _check_overlaps(graph: Graph, busy: DiskBusy) -> None:
    """Raise EINVAL if the graph is waiting for a lock that another of its own bricks holds."""
    if busy.ours or not busy.pid:
        refuse_overlaps(graph)


def refuse_overlaps(graph: Graph) -> None:
    """Raise EINVAL if two bricks of a graph would share files."""
    bricks = bricks_of(graph)
    for brick, how, other in overlaps(bricks):
        mistake = f"the directory {bricks[brick]} of brick '{brick}' {how} that of brick '{other}'"
        raise refusal(errno.EINVAL, mistake, Remedy("give each brick a directory of its own, beside the others"))


# --- waiting for ownership --------------------------------------------------------------------------------------------
# A long-running process such as `volgraph keep` waits for the bricks, while the current owner heals the replicas. The
# waiting process takes the successor's lock, so no client starts another successor when the owner exits. A successor
# that is already running is asked to exit.

ASK_SECONDS = 3.0
"""The interval between requests that a running successor exit."""


async def wait_for_ownership(graph: Graph, wait: float, waits_for: Callable[[DiskBusy], object]) -> None:
    """Wait until the bricks are free, and lock them for `graph`. The caller then enters the graph.

    `waits_for` is called for each other owner that has the same volume. Raise EBUSY, with the reason, if the owner will
    never accept this process or has not responded within `wait` seconds.
    """
    prepare_sharing(graph)
    clock = graph.seams.clock
    until, asked_at = clock.monotonic() + wait, -ASK_SECONDS
    successor, owner, reserved = Successor.of(graph), "", False
    while True:
        try:
            graph.claim()
            return
        except DiskBusy as busy:
            _check_overlaps(graph, busy)
            now, pid = clock.monotonic(), str(busy.pid or "")
            if pid != owner and await attach(graph, busy, until - now) is not None:
                waits_for(busy)
                owner = pid
            elif not owner and now >= until:
                raise ownership_error(busy) from None
            reserved = reserved or successor.reserve_role()
            if owner and now - asked_at >= ASK_SECONDS:
                asked_at = now
                await _ask_successor_to_exit(graph)
        await clock.sleep(PAUSE_SECONDS_MAX)


async def _ask_successor_to_exit(graph: Graph) -> None:
    with best_effort(log):  # the owner has just exited
        await ask(graph.seams, list(bricks_of(graph).values()), "make_way")
