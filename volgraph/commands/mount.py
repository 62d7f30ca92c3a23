"""mount: make a volume available as a directory."""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any

import anyio

from ..mounting import CACHE_SECONDS
from .arguments import add_command, add_spec_options, require_spec_first, seconds, spec_options_of
from .mount_options import apply_options, parse_options
from .running import run

STAYS_SECONDS = 0.5
"""How long a background mount must survive before the command reports success.

Nobody would notice it exit later, and writes would then land on the file system underneath the mount point.
"""


def register(commands: Any) -> None:
    parser = add_command(commands, "mount", "`volgraph unmount DIR`, Ctrl-C or SIGTERM ends it.")
    parser.add_argument("spec", metavar="SPEC", help="a file, or gluster://HOST[:PORT]/ID")
    parser.add_argument("directory", metavar="DIR", help="an empty directory")
    parser.add_argument("--background", action="store_true", help="return as soon as the directory can be used")
    parser.add_argument("--read-only", action="store_true", help="refuse all changes")
    parser.add_argument(
        "--allow-other", action="store_true", help="let other users in, too, each with their own rights"
    )
    parser.add_argument(
        "--cache",
        type=seconds,
        default=CACHE_SECONDS,
        metavar="SECONDS",
        help="how long the kernel may remember names and attributes if it hears of no change (default"
        f" {CACHE_SECONDS:g})",
    )
    parser.add_argument(
        "-o",
        type=parse_options,
        action="extend",
        default=[],
        metavar="OPTIONS",
        help="options as in mount(8), such as ro,noexec,sync; may be repeated",
    )
    add_spec_options(parser)
    parser.set_defaults(run=start)


def start(args: argparse.Namespace) -> int:
    require_spec_first("mount", args.spec, args.directory)
    apply_options(args)
    if not args.background:
        from ..keeping.systemd import ServiceManager

        return int(run(mount, args, ServiceManager().ready))
    from ..mounting.background import in_background

    return in_background(lambda ready: int(run(mount, args, ready)))


async def mount(args: argparse.Namespace, ready: Callable[[], None]) -> int:
    """Serve the mount until it is unmounted or a signal arrives."""
    from ..fetching import SCHEME
    from ..keeping.staleness import look_for_stale_copies
    from ..keeping.states import tell_states
    from ..mounting.mount import mounted
    from ..mounting.usable_directory import usable
    from ..opening import volume_on
    from ..shell_words import SpecWords
    from .new_mirror import warn_if_new
    from .specs import linked, one_volume

    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    graph = one_volume(await linked(args, args.spec), args.spec)
    usable(graph, args.directory)  # fail early, not after waiting for the volume
    source = args.spec if args.spec.startswith(SCHEME) else os.path.abspath(args.spec)
    how = {"cache": args.cache, "read_only": args.read_only, "allow_other": args.allow_other, "flags": args.flags}
    with ExitStack() as last:
        async with volume_on(graph, args.wait, args.spec) as volume:
            await warn_if_new(volume.graph, args.spec)
            look_for_stale_copies(volume.graph)
            volume.graph.tasks.start_daemon(tell_states(volume.graph, SpecWords(args.spec, spec_options_of(args))))
            with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
                async with (
                    mounted(volume.graph, args.directory, source=source, options=spec_options_of(args), **how) as mount,
                    anyio.create_task_group() as ends,
                ):
                    last.enter_context(mount.sign.dup())  # hold the liveness socket until the volume is closed
                    if args.background:
                        await anyio.sleep(STAYS_SECONDS)
                    waits = sys.stdout.isatty() and not args.background
                    how_to_go_on = " (Ctrl-C ends it; with --background the command returns)" if waits else ""
                    print(f"{args.spec} is mounted at {args.directory}{how_to_go_on}", flush=True)
                    ready()
                    ends.start_soon(_cancel_after, mount.unmounted, ends.cancel_scope)
                    async for _ in signals:
                        ends.cancel_scope.cancel()
    return 0


async def _cancel_after(end: Awaitable[None], scope: anyio.CancelScope) -> None:
    await end
    scope.cancel()
