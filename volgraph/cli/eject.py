"""eject: release the disk of one replica, so that it can be unplugged."""

import argparse
import logging
from typing import Any

from volgraph.graph.status import SPEC, Remedy
from volgraph.graph.status.text import hints
from volgraph.volspec.problem import printable

from ..admin import admin_of, without_self_heal
from ..opening import entered
from .common import add_command, add_spec_options, linked, require_spec_first, run, words_of


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "eject",
        "Clients continue with the other replicas. The command returns when all data is flushed and no"
        " file on the disk is open. When the disk returns, the replica is healed.",
    )
    parser.add_argument("spec", metavar="SPEC", help="the spec or mount point of a volume with a mirror or a unify")
    parser.add_argument("copy", metavar="COPY", help="the replica's name in the spec, as `volgraph status` shows it")
    parser.add_argument("--undo", action="store_true", help="use the replica again, if its disk was not unplugged")
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(eject, args))


async def eject(args: argparse.Namespace) -> int:
    require_spec_first("eject", args.spec, args.copy)
    async with entered(without_self_heal(await linked(args, args.spec)), args.wait, brief=True) as graph:
        admin = admin_of(graph)
        logging.disable(logging.WARNING)  # the replica is meant to go offline
        try:
            points = await admin.eject(args.copy, args.undo)
        finally:
            logging.disable(logging.NOTSET)
    if args.undo:
        print(printable(f"{args.copy} is in use again"))
        return 0
    remedies = [Remedy("before you unplug it", ("umount", *points))] if points else []
    if admin.is_remote:
        remedies.append(Remedy("it is used again when its disk is next mounted"))
        remedies.append(
            Remedy("to use it again without unplugging it", ("volgraph", "eject", "--undo", SPEC, args.copy))
        )
    else:
        remedies.append(Remedy("unplug it before the next command, which uses the disk again if it is still mounted"))
    print(printable(f"{args.copy} is ejected"), *hints(remedies, words_of(args, args.spec)), sep="\n")
    return 0
