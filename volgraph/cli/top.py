"""top: show the live profile of the processes that run a volume."""

import argparse
import errno
import json
import math
import os
import shutil
import sys
import time
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing
from itertools import count
from typing import Any, NamedTuple

import anyio

from volgraph.graph import host
from volgraph.graph.status import Remedy, refusal
from volgraph.graph.status.text import counted, moment
from volgraph.graph.status.tree import Fields
from volgraph.volspec.problem import printable
from volgraph.volspec.reading import SCHEME, not_found
lazy from volgraph.graph.profile import slow_replicas

from ..daemon.traffic import Traffic
from .common import UsageError, add_command, complain, describe, run, seconds, strokes
lazy from ..daemon.reloads import QUERY_SECONDS, Runner, runners_of
lazy from ..fuse.mountpoint import is_mount

ABOUT = (
    "Each frame covers one interval, and names any replica that is much slower than the others. A process counts only"
    " its own calls, so watch the mount or server that is in use. The output is redrawn on a terminal."
)
INTERVAL_MIN = 0.1
CLIENTS_SHOWN = 8
CLEAR_SCREEN = "\x1b[H\x1b[J"


def register(commands: Any) -> None:
    parser = add_command(commands, "top", ABOUT)
    parser.add_argument(
        "spec", metavar="SPEC|DIR", help="a spec, for all processes on this machine that run it, or a mount point"
    )
    parser.add_argument(
        "--interval", type=seconds, default=2.0, metavar="SECONDS", help="the time between frames (default 2)"
    )
    parser.add_argument("-n", "--count", type=int, metavar="N", help="exit after N frames, instead of on Ctrl-C")
    parser.add_argument("--json", action="store_true", help="print one line of JSON for each process and frame")
    parser.set_defaults(run=lambda args: run(top, args))


class Frame(NamedTuple):
    """The traffic of one process in one interval."""

    pid: int
    role: str
    traffic: Traffic


async def top(args: argparse.Namespace) -> int:
    if not INTERVAL_MIN <= args.interval < math.inf:
        raise UsageError(f"top: --interval must be finite, and at least {INTERVAL_MIN}")
    if args.count is not None and args.count < 1:
        raise UsageError("top: --count must be at least 1")
    runners = runners_of(args.spec)
    if not runners:
        raise _nothing_to_watch(args.spec)
    failures = list[OSError]()
    async with AsyncExitStack() as stack:
        streams = [await stack.enter_async_context(aclosing(_frames(each, failures))) for each in runners]
        for number in count():
            frames = [frame for stream in streams if (frame := await anext(stream, None))]
            if frames and number:  # the first reply only starts the interval
                print(_as_json(frames) if args.json else _as_text(frames, failures), flush=True)
            if not frames or number == args.count:
                break
            await anyio.sleep(args.interval)
    return int(bool(failures))


async def _frames(runner: Runner, failures: list[OSError]) -> AsyncGenerator[Frame]:
    """Yield the traffic since the previous frame. If the process fails, report that, add it to `failures`, and end."""
    earlier = None
    try:
        async with runner.connected("profile") as ask:
            while True:
                with anyio.move_on_after(QUERY_SECONDS) as wait:
                    reply = await ask()
                if wait.cancelled_caught:
                    raise refusal(errno.ETIMEDOUT, f"pid {runner.pid} does not reply")
                fields = Fields.of(reply)
                total, role = Traffic.from_json(fields.get("traffic", dict, {})), fields.get("role", str, "")
                yield Frame(runner.pid, role, total if earlier is None else total.since(earlier))
                earlier = total.snapshot
    except OSError as error:
        failures.append(error)
        complain(error)


def _nothing_to_watch(name: str) -> OSError:
    in_python = Remedy("to profile a Python program, use Volume.profile")
    if is_mount(name):
        return refusal(errno.ESRCH, f"{name}: its process has exited, or is not volgraph mount", in_python)
    if os.path.isdir(name):
        return refusal(errno.EINVAL, f"{name}: no volume is mounted here", Remedy("name a mount point or a spec"))
    if not name.startswith(SCHEME) and not os.path.exists(name):
        return OSError(errno.ENOENT, not_found(name), name)
    processes = "mount, keeper or server" if host.IS_LINUX else "keeper or server of this user"
    return refusal(errno.ESRCH, f"{name}: no {processes} on this machine runs this spec", in_python)


# --- output -----------------------------------------------------------------------------------------------------------


def _as_json(frames: Sequence[Frame]) -> str:
    now = time.time()
    return "\n".join(
        json.dumps({"time": now, "pid": pid, "role": role, **each.summary()}) for pid, role, each in frames
    )


def _as_text(frames: Sequence[Frame], failures: Sequence[OSError]) -> str:
    if not sys.stdout.isatty() or os.environ.get("TERM") == "dumb":
        return "\n".join(line for frame in frames for line in _lines(frame, None))
    width = shutil.get_terminal_size().columns
    lines = [line for frame in frames for line in _lines(frame, width)]
    return CLEAR_SCREEN + "\n".join([*lines, *(printable(describe(error)) for error in failures)]).rstrip()


def _lines(frame: Frame, width: int | None) -> Iterator[str]:
    """Format a frame, followed by an empty line. Only the rows of the table are cut to `width`."""
    traffic, snapshot = frame.traffic, frame.traffic.labelled()
    yield printable(f"{frame.role}, pid {frame.pid}: {snapshot.seconds:.1f} s until {moment(time.time())}")
    lines = snapshot.render(rates=True, strokes=strokes(), fops=2).split("\n")
    rows = len(lines) - len(slow_replicas(snapshot))
    yield from (line[:width] for line in lines[:rows])
    yield from lines[rows:]
    if traffic.waiting_calls:
        yield f"waiting for a quorum: {counted(traffic.waiting_calls, 'call')}"
    for name, addresses in traffic.clients.items():
        shown = ", ".join(addresses[:CLIENTS_SHOWN]) + (", ..." if len(addresses) > CLIENTS_SHOWN else "")
        yield printable(f"{name} has {counted(len(addresses), 'client')}{f': {shown}' if shown else ''}")
    if traffic.is_attached:
        yield "note: the bricks are in the profile of the process that owns them; `volgraph top SPEC` shows both"
    yield ""
