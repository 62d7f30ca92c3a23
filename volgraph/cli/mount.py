"""mount: make a volume available as a directory."""

import argparse
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any

import anyio

from ..fuse import CACHE_SECONDS, require_fuse
from .common import (
    add_command,
    add_spec_options,
    linked,
    one_volume,
    require_spec_first,
    seconds,
    spec_options_of,
    warn_if_new,
    words_of,
)
from .keep import add_http_option, http_address
from .parser import close_to
from .reload import run_service
lazy from ..admin.bricks import BrickLog
lazy from ..daemon.daemon import Monitor, Plan, ServiceManager, monitored, start_mount_tasks
lazy from ..daemon.reloads import accepting_reloads, reloads_on_hangup
lazy from ..fuse.mount import in_background, mounted
lazy from ..fuse.mountpoint import usable
lazy from ..opening import SCHEME, made_reloadable, volume_on

# --- -o: options in the syntax of mount(8), such as ro,cache=5 --------------------------------------------------------
# Options accumulate over repeated `-o`, and the later of two opposites wins. An unknown option is refused, because a
# misspelt `ro` would allow writes.

OWN = ("ro", "noexec", "sync", "dirsync", "nosymfollow", "nocto", "allow_other", "cache", "wait", "http")
VALUE_PARSERS: dict[str, Callable[[str], object]] = {"cache": seconds, "wait": seconds, "http": http_address}
OPPOSITES = {"rw": "ro", "exec": "noexec", "async": "sync", "symfollow": "nosymfollow", "cto": "nocto"}
"""Each option that clears a mount flag, and that flag."""
UNSUPPORTED = ("suid", "dev", "mand", "context", "fscontext", "defcontext", "rootcontext")
"""Accepted with a warning."""
_IGNORED = """
    defaults auto noauto nofail _netdev _rnetdev user nouser users owner group comment remount silent loud helper
    uhelper fsname subtype nosuid nodev nomand default_permissions iversion noiversion
    atime noatime diratime nodiratime relatime norelatime strictatime nostrictatime lazytime nolazytime
"""
IGNORED = frozenset(_IGNORED.split())
"""Meant for mount(8) or systemd, always in effect, or decided by the file systems of the bricks."""
IGNORED_PREFIXES = ("x-", "X-")
"""As in `x-systemd.automount`."""
KNOWN = IGNORED.union(OWN, OPPOSITES, UNSUPPORTED)


def parse_options(text: str) -> list[tuple[str, object]]:
    """Parse one `-o` argument into names, each with its value if it takes one. Raise ArgumentTypeError."""
    options = []
    for each in text.split(","):
        name, _, value = each.partition("=")
        if name in KNOWN:
            options.append((name, VALUE_PARSERS[name](value) if name in VALUE_PARSERS else None))
        elif name and not name.startswith(IGNORED_PREFIXES):
            hint = close_to(name.replace("-", "_"), OWN) or close_to(name, KNOWN) or f": choose from {', '.join(OWN)}"
            raise argparse.ArgumentTypeError(f"unknown mount option '{name}'{hint}")
    return options


def apply_options(args: argparse.Namespace) -> None:
    """Apply `args.o` to the other arguments and set `args.flags`. `rw` does not undo `--read-only`."""
    args.flags = set()
    for name, value in args.o:
        if name == "allow_other":
            args.allow_other = True
        elif name in ("cache", "http"):
            setattr(args, name, value)
        elif name == "wait":
            args.wait, args.patient = value, True
        elif name in OWN:
            args.flags.add(name)
        elif name in OPPOSITES:
            args.flags.discard(OPPOSITES[name])
        elif name in UNSUPPORTED:
            print(f"warning: mount option {name} is not supported and has no effect", file=sys.stderr)


# --- the command ------------------------------------------------------------------------------------------------------

STAYS_SECONDS = 0.5
"""How long a background mount must survive before the command reports success.

Nobody would notice it exit later, and writes would then land on the file system underneath the mount point.
"""


def register(commands: Any) -> None:
    parser = add_command(commands, "mount", "To stop, run `volgraph unmount DIR`, press Ctrl-C or send SIGTERM.")
    parser.add_argument("spec", metavar="SPEC", help="a spec file, or gluster://HOST[:PORT]/ID")
    parser.add_argument("directory", metavar="DIR", help="an empty directory")
    parser.add_argument("--background", action="store_true", help="return as soon as the mount is ready")
    parser.add_argument("--read-only", action="store_true", help="mount read-only")
    parser.add_argument(
        "--allow-other", action="store_true", help="allow access by other users, subject to file permissions"
    )
    parser.add_argument(
        "--cache",
        type=seconds,
        default=CACHE_SECONDS,
        metavar="SECONDS",
        help="how long the kernel may cache directory entries and attributes unless they are invalidated"
        f" (default {CACHE_SECONDS:g})",
    )
    parser.add_argument(
        "-o",
        type=parse_options,
        action="extend",
        default=[],
        metavar="OPTIONS",
        help="options as in mount(8), such as ro,noexec,sync; may be repeated",
    )
    add_http_option(parser)
    add_spec_options(parser)
    parser.set_defaults(run=start)


def start(args: argparse.Namespace) -> int:
    require_fuse()
    require_spec_first("mount", args.spec, args.directory)
    apply_options(args)
    if not args.background:
        return int(run_service(mount, args, ServiceManager().ready))
    return in_background(lambda ready: int(run_service(mount, args, ready)))


async def mount(args: argparse.Namespace, ready: Callable[[], None]) -> int:
    """Serve the mount until it is unmounted or a signal arrives."""
    graph = one_volume(await linked(args, args.spec), args.spec)
    source = args.spec if args.spec.startswith(SCHEME) else os.path.abspath(args.spec)
    usable(graph, args.directory, source)  # fail early, not after waiting for the volume
    how = {"cache": args.cache, "read_only": args.read_only, "allow_other": args.allow_other, "flags": args.flags}
    plan = Plan(words_of(args, args.spec), args.wait, http=args.http)
    bricks = BrickLog(plan.spec, shared=args.allow_other)
    is_service = args.background or reloads_on_hangup()  # without a terminal, nobody would see it crash
    with ExitStack() as last:
        async with (
            nullcontext(Monitor()) if args.http is None else monitored(plan, graph.seams) as monitor,
            volume_on(made_reloadable(graph), args.wait, args.spec) as volume,
        ):
            await warn_if_new(volume.graph, args.spec)
            if args.allow_other:  # now, while a background mount still has its stderr
                await bricks.check(volume.graph)
            volume.graph.each_generation(bricks.start)
            volume.graph.each_generation(partial(start_mount_tasks, plan.spec, monitor))
            with monitor.profiling(volume.graph), anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
                async with (
                    mounted(volume.graph, args.directory, source=source, options=spec_options_of(args), **how) as mount,
                    accepting_reloads(volume.graph, f"mount at {os.path.abspath(args.directory)}"),
                ):
                    last.enter_context(mount.sign.dup())  # hold the liveness socket until the volume is closed
                    if args.background:
                        await anyio.sleep(STAYS_SECONDS)
                    waits = sys.stdout.isatty() and not args.background
                    advice = " (press Ctrl-C to unmount, or use --background)" if waits else ""
                    print(f"{args.spec} is mounted at {args.directory}{advice}", flush=True)
                    if monitor.url:
                        print(f"status page: {monitor.url}", flush=True)
                    ready()
                    mount.leave_dead = is_service
                    async with anyio.create_task_group() as ends:
                        ends.start_soon(_cancel_after, mount.unmounted, ends.cancel_scope)
                        async for _ in signals:
                            ends.cancel_scope.cancel()
                    mount.leave_dead = False
    return 0


async def _cancel_after(end: Awaitable[None], scope: anyio.CancelScope) -> None:
    await end
    scope.cancel()
