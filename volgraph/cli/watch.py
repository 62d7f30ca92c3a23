"""watch: print the paths that may have changed."""

import argparse
import asyncio
import json
import sys
import threading
from concurrent.futures import Future
from typing import Any

from volgraph.graph import host

from ..opening import volume_on
from ..text import quoted, raw_writer
from ..volume import WATCHED_ENTRIES_MAX
from .common import (
    UsageError,
    add_command,
    add_spec_options,
    add_subtree_argument,
    linked,
    one_volume,
    path_or_root,
    run,
)


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "watch",
        "Each path stands for everything below it, and may repeat. The watched path is printed first, once the watch"
        " is active, and again after an overflow or a lost connection.",
    )
    add_subtree_argument(parser)
    parser.add_argument(
        "--format",
        choices=("lines", "null", "json"),
        default="lines",
        help="lines (default) quotes a path with unprintable characters as for a shell; null ends each path with a NUL;"
        " json prints one array per line",
    )
    parser.add_argument(
        "--max-entries",
        type=int,
        default=WATCHED_ENTRIES_MAX,
        metavar="N",
        help=f"in a larger tree, print only the watched path (default {WATCHED_ENTRIES_MAX})",
    )
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(watch, args))


async def watch(args: argparse.Namespace) -> None:
    if args.max_entries < 1:
        raise UsageError("--max-entries must be at least 1")
    where = path_or_root(args.spec)
    graph = one_volume(await linked(args, where.spec), where.spec)
    async with (
        volume_on(graph, args.wait, where.spec) as volume,
        volume.watch(where.path, max_entries=args.max_entries) as changes,
    ):
        await _write(_formatted([where.path], args.format))
        async for paths in changes:
            await _write(_formatted(sorted(paths), args.format))


def _formatted(paths: list[str], style: str) -> str:
    if style == "json":
        return json.dumps(paths) + "\n"
    if style == "null":
        return "".join(f"{path}\0" for path in paths)
    return "".join(f"{path if path.isprintable() else quoted(path)}\n" for path in paths)


async def _write(text: str) -> None:
    """Write to stdout in a daemon thread. A full pipe must block neither the exit nor the clients of our bricks."""
    written, write_some = Future[None](), raw_writer(sys.stdout)
    written.set_running_or_notify_cancel()

    def write() -> None:
        data = host.fsencode(text)
        try:
            while data:
                data = data[write_some(data) :]
        except OSError as error:
            written.set_exception(error)
        else:
            written.set_result(None)

    threading.Thread(target=write, daemon=True).start()
    await asyncio.wrap_future(written)
