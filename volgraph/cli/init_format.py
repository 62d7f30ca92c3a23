"""Formatting the local bricks of a spec. Those that `init` writes have `auto-format off`, so nothing else does that."""

import argparse
import errno
import os
from collections.abc import Iterable

from volgraph.graph import Graph
from volgraph.graph.admin import STATE_DIRECTORY, find_all
from volgraph.graph.runtime.brick_record import BrickRecord, Formattable
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import Remedy, refusal
from volgraph.translators.common.mountpoints import create_on_empty_disk
from volgraph.volspec import Params

from ..opening import graph_of
from .common import UsageError, params
from .init_local import check_no_nested_mount, has_files


def record_of(spec: str) -> BrickRecord | None:
    return BrickRecord.of(spec, os.path.dirname(os.path.realpath(spec)))


def blank_bricks(graph: Graph) -> dict[str, str]:
    """Return the directory of each local brick that is not formatted, by name."""
    bricks = find_all(graph.nodes, Formattable)
    return {
        node.name: brick.directory
        for node, brick in bricks.items()
        if not os.path.lexists(os.path.join(brick.directory, STATE_DIRECTORY))
    }


async def format_bricks(
    spec: str, names: Iterable[str], is_new_disk: bool = False, values: Params | None = None
) -> None:
    """Format these bricks. Unless `is_new_disk`, raise ENODEV for one that the spec has used: its disk is absent."""
    for name in names:
        graph = graph_of(spec, name, values)
        (brick,) = find_all(graph.nodes, Formattable).values()
        if is_new_disk or brick.brick_record is None or not brick.brick_record.may_have(brick.directory):
            create_on_empty_disk(Disk(), brick.directory)
            brick.allow_format()
        async with graph:
            pass


async def format_new_disks(args: argparse.Namespace) -> list[str]:
    """Format the blank bricks of a spec, or those that are given as members. Return their directories."""
    graph = graph_of(args.spec, params=params(args), serve=False)
    known = [node.name for node in find_all(graph.nodes, Formattable)]
    if not known:
        raise UsageError(f"{args.spec} has no local brick", "run this on the server, with the server's spec")
    for name in args.members:
        if name not in known:
            raise UsageError(f"{args.spec} has no local brick '{name}'", f"use one of {', '.join(known)}")
    blank = {name: directory for name, directory in blank_bricks(graph).items() if name in (args.members or known)}
    for directory in blank.values():
        _require_empty(directory)
    await format_bricks(args.spec, blank, is_new_disk=True, values=params(args))
    return [*blank.values()]


def _require_empty(directory: str) -> None:
    """Raise EXDEV or ENOTEMPTY unless a directory is empty. A mirror would merge its files without asking."""
    if has_files(directory):
        check_no_nested_mount(directory)
        raise refusal(
            errno.ENOTEMPTY,
            f"{directory} has files, so it is not a new disk",
            Remedy("if it is the wrong disk, or the right one is not mounted, mount the right one"),
            Remedy(f"otherwise move the files out of {directory}, repeat this command, and copy them into the volume"),
        )
