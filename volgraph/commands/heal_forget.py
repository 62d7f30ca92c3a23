"""`heal --forget`: permanently give up a mirror's replica or a unify's disk."""

from __future__ import annotations

import argparse
import errno
import os

from volgraph.graph import Graph
from volgraph.volspec.errors import printable

from ..healing import children_of_mirrors, children_of_unifies, forget, latest_change, without_self_heal
from ..healing.remaining import Remaining
from ..opening import entered
from ..shell_words import SpecWords
from .arguments import Usage, VolumePath, spec_options_of
from .files import when
from .specs import linked


async def latest(graph: Graph) -> str:
    """Describe the newest change on the available replicas, since the missing one may have newer data."""
    newest = await latest_change(graph)
    return f"the latest change on the copies that are here is of {when(newest // 10**9)}" if newest else ""


async def heal_forget(args: argparse.Namespace, where: VolumePath) -> int:
    """Forget a replica or disk.

    Without `--anyway`, raise ENODATA if the remaining replicas are known to lack something, since this may be the only
    complete one.
    """
    if args.info or args.verify or args.resolve is not None or args.accept:
        raise Usage("heal --forget does nothing else: type the other options without it")
    in_spec, spec = without_self_heal(await linked(args, where.spec)), SpecWords(where.spec, spec_options_of(args))
    of_unify = args.forget in children_of_unifies(in_spec) or not children_of_mirrors(in_spec)
    async with entered(in_spec, args.wait, brief=True) as graph:
        left = await forget(graph, args.forget, args.anyway)
        is_in_spec = args.forget in children_of_mirrors(graph)
        known = await latest(graph)
    if not left.is_whole and not args.anyway:
        _list(left)
        raise _refused(args.forget, left, spec)
    if of_unify:
        print(printable(f"{args.forget} is forgotten: now leave it out of {where.spec}"))
        lists = f"{spec.command('heal')} then lists them, with the command that removes each"
        print(printable(f"If it had files, their names stay. {lists}"))
        return 0
    then = (
        f"now leave it out of {where.spec}, or it will be kept out"
        if is_in_spec
        else "the other copies no longer record what it misses"
    )
    print(printable(f"{args.forget} is forgotten: {then}"))
    newer = f"it may have newer files{f': {known}' if known else ''}"
    print(printable(f"If the disk is found again, {newer}. heal --accept {args.forget} then lists what differs"))
    for copy in left.empty:
        print(printable(f"{copy} is empty, and is used as it is"))
    for copy in left.incomplete:
        print(printable(f"{copy} is used as it is: names may be missing, and files be old"))
    _list(left)
    if any(left.incomplete.values()):
        print("It may be that only a part of a file is left: heal --info shows how to use it")
    return 0


def _list(left: Remaining) -> None:
    for path in sorted({path for paths in left.incomplete.values() for path in paths}):
        print(printable(f"{'incomplete':11}  {os.fsdecode(path)}"))


def _refused(name: str, left: Remaining, spec: SpecWords) -> OSError:
    copies, what = (left.empty, "empty") if left.empty else (tuple(left.incomplete), "not complete")
    fills = spec.command("heal", *(("--accept", copies[0]) if left.empty else ()))
    return OSError(
        errno.ENODATA,
        f"{name} is not forgotten, as it may have the only whole files:"
        f" {' and '.join(copies)} {'is' if len(copies) == 1 else 'are'} {what}. Bring {name} back, and type: {fills}."
        f" Only if {name} is lost for good: {spec.command('heal', '--forget', name, '--anyway')}",
    )
