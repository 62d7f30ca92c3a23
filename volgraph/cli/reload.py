"""reload: apply an edited spec to the processes that run it. Those processes are started with `run_service`."""

import argparse
import asyncio
import errno
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import anyio

from volgraph.graph import host
from volgraph.graph.logs import get_logger
from volgraph.graph.status import Remedy, refusal
from volgraph.volspec.problem import printable
from volgraph.volspec.reading import SCHEME, not_found

from .common import EndedBySignal, add_command, complain, report, run
lazy from ..daemon.reloads import Runner, ignore_hangups, raise_descriptor_limit, reloads_on_hangup, runners_of
lazy from ..fuse.mountpoint import is_mount

log = get_logger()

ABOUT = (
    "Each process reads its spec again, with the options that it was started with. Applications wait for a moment,"
    " and keep their locks, listings and open files, except very large unlinked ones. A spec that cannot start,"
    " or that describes another volume, is refused: the old one stays in use, and the exit status is 1. A process"
    " without a controlling terminal also reloads on SIGHUP. Certificates, keys and credentials are read again even if"
    " the spec is unchanged; if one is unusable, all the old ones stay in use, and the exit status is 1."
)


def register(commands: Any) -> None:
    parser = add_command(commands, "reload", ABOUT)
    parser.add_argument(
        "spec", metavar="SPEC|DIR", help="a spec, for all processes on this machine that run it, or a mount point"
    )
    parser.add_argument(
        "--anyway",
        action="store_true",
        help="accept a spec that drops or bypasses a mirror or a pool, drops a disk that has files, or adds or drops a"
        " content transform such as a cipher; files may become unreadable or lose their replicas",
    )
    parser.set_defaults(run=lambda args: run(reload, args))


async def reload(args: argparse.Namespace) -> int:
    runners = runners_of(args.spec)
    if not runners:
        raise _nothing_to_reload(args.spec)
    return max([await _reload(runner, args.anyway) for runner in runners])


async def _reload(runner: Runner, anyway: bool) -> int:
    try:
        reply = await runner.ask("reload", anyway=anyway)
    except OSError as error:
        complain(error)
        return 1
    if not isinstance(reply, dict) or not isinstance(reply.get("lines"), list):
        report(f"pid {runner.pid} sent a malformed reply")
        return 1
    if refused := bool(reply.get("refused")):
        report(f"{runner.name}: pid {runner.pid} has refused the spec, and continues with the old one and its secrets")
    else:
        outcome = "has reloaded the spec" if reply.get("reloaded") else "already runs this spec"
        print(printable(f"{runner.name}: pid {runner.pid} {outcome}"))
    for line in reply["lines"]:
        print(printable(str(line)), file=sys.stderr if refused else sys.stdout)
    return int(refused)


def _nothing_to_reload(name: str) -> OSError:
    if is_mount(name):
        fact = "it was not mounted by volgraph mount from a spec file, or that process has exited"
        return refusal(errno.ESRCH, f"{name}: {fact}", Remedy("in Python, call reconfigure on the volume"))
    if os.path.isdir(name):
        return refusal(errno.EINVAL, f"{name}: no volume is mounted here", Remedy("name the volume's spec"))
    if not name.startswith(SCHEME) and not os.path.exists(name):
        return OSError(errno.ENOENT, not_found(name), name)
    later = Remedy("processes that start from now on use it as it is")
    processes = "mount, keeper or server" if host.IS_LINUX else "keeper or server of this user"
    return refusal(errno.ESRCH, f"{name}: no {processes} runs this spec", later)


# --- long-running commands --------------------------------------------------------------------------------------------


def run_service(work: Callable[..., Awaitable[Any]], *args: object) -> Any:
    """Like `run`, for a command that uses `accepting_reloads`. SIGHUP stops it only if it has a terminal."""
    if not hasattr(signal, "SIGHUP"):  # Windows, which does not limit sockets either
        return run(work, *args)
    raise_descriptor_limit()
    return run(_until_hangup, work, *args)


async def _until_hangup(work: Callable[..., Awaitable[Any]], *args: object) -> Any:
    def stop() -> None:
        log.warning("stopping on SIGHUP, because this process has a terminal; to reload, run: volgraph reload")
        scope.cancel()

    with anyio.CancelScope() as scope:
        if reloads_on_hangup():
            ignore_hangups()
        elif signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, stop)
        return await work(*args)
    raise EndedBySignal(signal.SIGHUP)
