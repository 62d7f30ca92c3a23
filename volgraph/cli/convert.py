"""convert: change the stored mode of a volume's mirrors to or from `strict-writes`."""

import argparse
from functools import partial
from typing import Any

import anyio

from volgraph.graph.status import Remedy
from volgraph.translators.cluster.afr import mirrors_of_bricks, recommended_options
from volgraph.volspec.errors import printable

from ..conversion import convert_mirror
from .common import UsageError, add_command, add_spec_options, linked, report, run
from .heal import progress_shown


def register(commands: Any) -> None:
    recommended = ", ".join(f"`{key} {value}`" for key, value in recommended_options(over_servers=True).items())
    parser = add_command(
        commands,
        "convert",
        "First stop all clients, and add or remove `option strict-writes on` in the spec. Every replica must be online."
        " The command scrubs each mirror whose bricks have the other mode, and then converts them in place. If it is"
        f" interrupted, run it again. The options of the recommended mirror over servers are: {recommended}.",
    )
    parser.add_argument("spec", metavar="SPEC", help="the spec, with the mode that its mirrors should have")
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(convert, args))


async def convert(args: argparse.Namespace, is_blank: bool = False) -> int:
    link = partial(linked, args, args.spec)
    if not (mirrors := mirrors_of_bricks(await link())):
        raise UsageError(
            f"{args.spec} has no mirror of bricks", "if a server runs the mirror, convert that server's spec"
        )
    for mirror in mirrors:
        watch = partial(progress_shown, title=f"{mirror.name}: comparing replicas")
        try:
            changed = await convert_mirror(link, mirror, args.wait, watch, is_blank)
        except anyio.get_cancelled_exc_class():
            report(f"interrupted: {mirror.name} may be partly converted", [Remedy("run the command again")])
            raise
        mode = "strict-writes" if mirror.strict_writes else "the default rules"
        print(printable(f"{mirror.name} {'now' if changed else 'already'} uses {mode}"))
    return 0
