"""df: report the space usage of volumes."""

import argparse
import json
from typing import Any

from ..text import human
from ..volume import Volume
from .common import VolumePath, add_command, add_spec_options, path_or_root, run, table, volumes, warn_if_new


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "df",
        "A mirror has the space of its smallest replica. A unify has the total space of its children.",
    )
    parser.add_argument("places", nargs="+", metavar="SPEC[:/path]", help="a volume, or a path inside one")
    parser.add_argument(
        "--format", choices=("table", "json"), default="table", help="output format (default table); json is in bytes"
    )
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(df, args))


async def df(args: argparse.Namespace) -> None:
    paths = [path_or_root(text) for text in args.places]
    async with volumes(args) as volume_of:
        found = [await _space(await volume_of(where.spec), where) for where in paths]
        for spec in {where.spec: None for where in paths}:
            await warn_if_new((await volume_of(spec)).graph, spec)
    if args.format == "json":
        print(json.dumps(found, indent=2))
    else:
        rows = [
            (each["volume"], *map(human, (each["size"], each["used"], each["free"])), _share(each)) for each in found
        ]
        table(("VOLUME", "SIZE", "USED", "FREE", "USED %"), rows)


async def _space(volume: Volume, where: VolumePath) -> dict[str, Any]:
    """Return the usage as df(1) counts it: `free` is the space available to an unprivileged user."""
    space = await volume.statvfs(where)
    size, free = space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize
    used = (space.f_blocks - space.f_bfree) * space.f_frsize
    files = {"files": space.f_files, "files_free": space.f_favail}
    return {"volume": str(where), "size": size, "used": used, "free": free, **files}


def _share(space: dict[str, Any]) -> str:
    whole = space["used"] + space["free"]
    return f"{100 * space['used'] / whole:.0f}" if whole else "-"
