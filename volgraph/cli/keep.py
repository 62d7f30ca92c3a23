"""keep: hold a volume open and keep it healthy. `serve` shares these functions."""

from __future__ import annotations

import argparse
import logging
import math
import shlex
import shutil
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import anyio

from volgraph.graph import Graph, Types
from volgraph.graph.options import duration
from volgraph.graph.translator import is_server

from .common import (
    WAIT_SECONDS,
    add_command,
    add_spec_options,
    byte_rate,
    from_stdin,
    linked,
    plugins,
    run,
    spec_options_of,
)

if TYPE_CHECKING:
    from ..daemon.daemon import Plan

log = logging.getLogger("volgraph")

ABOUT = (
    "Replicas are healed when they come back online. Each outage, heal and conflict is logged. If"
    " the volume is down, the command waits for it. While another process owns the bricks, that"
    " process heals, and this one waits to take over."
)


def register(commands: Any) -> None:
    parser = add_command(commands, "keep", ABOUT)
    parser.add_argument(
        "spec", metavar="SPEC", help="a spec file, gluster://HOST[:PORT]/ID, or - to read the spec from stdin"
    )
    add_daemon_options(parser)
    parser.add_argument(
        "--until-idle",
        type=_time,
        metavar="TIME",
        help="exit when no client has been attached for TIME",
    )
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(keep, args))


def add_daemon_options(parser: argparse.ArgumentParser) -> None:
    """Add the options common to `keep` and `serve`."""
    parser.add_argument(
        "--on-event",
        type=_command,
        default=[],
        metavar="COMMAND",
        help="run COMMAND for each event, without a shell. The event is described by the environment"
        " variables VOLGRAPH_EVENT (lost, back, kept-out, down, up, healed, removed, conflict, versions,"
        " strays, failing or verified), VOLGRAPH_TEXT and others",
    )
    parser.add_argument(
        "--verify-every",
        type=_interval,
        metavar="TIME",
        help="scrub at this interval, such as 30d: compare all files of all replicas byte by byte. A scrub is"
        " active a fifth of the time, resumes after a restart, and yields to heals",
    )
    parser.add_argument(
        "--rate",
        type=byte_rate,
        default=math.inf,
        metavar="SIZE",
        help="with --verify-every: compare at most SIZE per second, such as 20MB",
    )
    parser.add_argument(
        "--http",
        type=_http_address,
        metavar="[HOST:]PORT",
        help="serve a status page, /health.json and /metrics (for Prometheus); HOST defaults to 127.0.0.1",
    )


async def keep(args: argparse.Namespace) -> int:
    from ..daemon.daemon import until_idle
    from ..daemon.events import logging_to_stderr

    graph = from_stdin(args) if args.spec == "-" else await linked(args, args.spec)
    with logging_to_stderr(), anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        if args.until_idle is None and _describes_server(graph, Types(plugins(args))):
            log.warning("keep exports nothing: to serve %s as well, run volgraph serve instead", args.spec)
        if args.until_idle is None and not await _wait_for_ownership(args, graph, signals):
            return 0
        async with keeping(args, graph), anyio.create_task_group() as ends:

            async def end_when_idle() -> None:
                await until_idle(graph, args.until_idle)
                ends.cancel_scope.cancel()

            if args.until_idle is not None:
                ends.start_soon(end_when_idle)
            print(f"keeping {graph.top.name}", flush=True)
            async for _ in signals:
                ends.cancel_scope.cancel()
    return 0


def _describes_server(graph: Graph, types: Types) -> bool:
    """Return whether the spec has a server, which need not be part of the linked graph."""
    names = set() if graph.spec is None else {volume.type.text for volume in graph.spec.volumes.values()}
    return any(name in types and is_server(types[name]) for name in names)


async def _wait_for_ownership(args: argparse.Namespace, graph: Graph, signals: AsyncIterator[signal.Signals]) -> bool:
    """Wait while another process owns the bricks. Return False if a signal arrives first."""
    from ..daemon.daemon import ServiceManager
    from ..sharing.acquire import wait_for_ownership

    ended: list[OSError | None] = []

    def waits_for(busy: OSError) -> None:
        text = f"{busy.filename}, which heals the volume; this process takes over when it exits"
        log.warning("%s", text)
        manager = ServiceManager()
        manager.ready()  # otherwise systemd's start timeout would kill us
        manager.status(text)

    async def wait() -> None:
        try:
            await wait_for_ownership(graph, args.wait, waits_for)
            ended.append(None)
        except OSError as error:
            ended.append(error)
        group.cancel_scope.cancel()

    async with anyio.create_task_group() as group:
        group.start_soon(wait)
        async for _ in signals:
            group.cancel_scope.cancel()
    if ended and ended[0] is not None:
        raise ended[0]
    return bool(ended)


@asynccontextmanager
async def keeping(args: argparse.Namespace, graph: Graph) -> AsyncIterator[None]:
    """Open a graph as its owner and run the daemon tasks. Other processes attach to this one."""
    from ..daemon.daemon import kept
    from ..sharing.acquire import owned

    async with owned(graph, getattr(args, "wait", WAIT_SECONDS)), kept(graph, _plan(args)) as url:
        if url:
            print(f"status page: {url}", flush=True)
        yield


def _plan(args: argparse.Namespace) -> Plan:
    from ..daemon.daemon import Plan
    from ..text import SpecWords

    spec = SpecWords("SPEC" if args.spec == "-" else args.spec, spec_options_of(args))
    return Plan(spec, getattr(args, "wait", WAIT_SECONDS), args.on_event, args.verify_every, args.rate, args.http)


def _command(text: str) -> list[str]:
    """Split a command into argv without a shell, and check that the program exists."""
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text!r}: {error}: a closing quote is missing") from None
    if not words or shutil.which(words[0]) is None:
        raise argparse.ArgumentTypeError(f"{text!r}: no such program")
    return words


def _time(text: str) -> float:
    try:
        return float(duration(0).read(text))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _interval(text: str) -> float:
    if text.isdecimal():
        print(f"volgraph: --verify-every {text} means {text} seconds; {text}d means days", file=sys.stderr)
    return _time(text)


def _http_address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not port.isascii() or not port.isdecimal() or int(port) > 65535:
        raise argparse.ArgumentTypeError(f"{text!r}: expected a port, such as 8080, or 127.0.0.1:8080")
    return host.removeprefix("[").removesuffix("]") or "127.0.0.1", int(port)
