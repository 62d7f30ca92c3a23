"""convert: change the stored mode of a volume's mirrors between the strict protocol and the blame rules."""

import argparse
from functools import partial
from typing import Any

from volgraph.graph.status import Remedy
from volgraph.translators.cluster.afr import Afr, mirrors_of_bricks
from volgraph.volspec.problem import printable

from ..conversion import convert_mirror
from .common import UsageError, add_command, add_spec_options, if_interrupted, linked, report, run
from .heal import progress_shown

NO_SEPARATE_USE = "note: this ends any separate use of a brick; change files only through the volume"


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "convert",
        "Each mirror gets the rules that new bricks would get from this spec: it becomes strict, unless it has"
        " `option strict-writes off`, and a pair then fails over. That ends any separate use of a brick, so bricks that"
        " GlusterFS has used are refused. First stop all clients. Every replica must be online. The command scrubs the"
        " mirror, and then converts its bricks in place. If it is interrupted, run it again.",
    )
    parser.add_argument("spec", metavar="SPEC", help="the spec of the volume")
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(convert, args))


async def convert(args: argparse.Namespace) -> int:
    if any(mirror.is_strict for mirror in await convert_mirrors(args)):
        print(NO_SEPARATE_USE)
    return 0


async def convert_mirrors(args: argparse.Namespace, is_blank: bool = False) -> list[Afr]:
    """Convert the mirrors of a spec, print the mode of each, and return those that have changed."""
    link = partial(linked, args, args.spec)
    if not (mirrors := mirrors_of_bricks(await link())):
        raise UsageError(
            f"{args.spec} has no mirror of bricks", "if a server runs the mirror, convert that server's spec"
        )
    converted = []
    for mirror in mirrors:
        watch = partial(progress_shown, title=f"{mirror.name}: comparing replicas")
        with if_interrupted(f"{mirror.name} may be partly converted", Remedy("run the command again")):
            changed = await convert_mirror(link, mirror, args.wait, watch, is_blank)
        mode = "the strict protocol" if mirror.is_strict else "the blame rules"
        print(printable(f"{mirror.name} {'now' if changed else 'already'} follows {mode}"))
        if changed:
            converted.append(mirror)
        elif (weaker := mirror.weaker_rules()) is not None:
            report(weaker.message, weaker.remedies)
    return converted
