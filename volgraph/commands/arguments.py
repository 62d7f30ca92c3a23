"""Arguments shared by many commands: `SPEC:/path`, and the options that control how a spec is read."""

from __future__ import annotations

import argparse
import errno
import os
import re
from typing import Any

from volgraph.graph.lazy_attrs import frozen
from volgraph.graph.options import size
from volgraph.volspec.reading import SCHEME, in_cluster, not_found

from ..shell_words import quoted
from . import COMMANDS, OTHER_NAMES

WAIT_SECONDS = 10.0


class Usage(Exception):
    """An invalid command line. The message says what to run instead."""


# --- SPEC:/path ------------------------------------------------------------------------------------------------------


@frozen
class VolumePath:
    """`SPEC:/path`: a path inside the volume of a spec."""

    spec: str
    path: str

    def __fspath__(self) -> str:
        return self.path

    def __str__(self) -> str:
        return f"{self.spec}:{self.path}"

    def join(self, name: str) -> VolumePath:
        return VolumePath(self.spec, os.path.join(self.path, name))


def any_path(text: str) -> VolumePath | str:
    """Parse a path that is either inside a volume or local.

    The first `:/` separates spec and path, or the second in `gluster://HOST/ID:/path`. A local path that contains `:/`
    is written `./a:/b`, which names a volume only if a file `a` exists and `a:` does not. Raise ENOENT if the spec does
    not exist and the text looks like a GlusterFS volume.
    """
    scheme = SCHEME if text.startswith(SCHEME) else ""
    spec, divider, path = text.removeprefix(scheme).partition(":/")
    spec = scheme + spec
    is_local = text.startswith("./") and (not os.path.isfile(spec) or os.path.lexists(f"{spec}:"))
    if not divider or not spec or is_local:
        return text
    if in_cluster(text) and not os.path.lexists(spec):  # only here is the whole argument available
        raise OSError(errno.ENOENT, not_found(text, spec), spec)
    return VolumePath(spec, "/" + path)


def is_same_spec(one: str, other: str) -> bool:
    """Return whether two spec names, relative or absolute, refer to the same file."""
    (above, name), (its_above, its_name) = os.path.split(one), os.path.split(other)
    return one == other or (
        name == its_name and os.path.isfile(one) and os.path.realpath(above) == os.path.realpath(its_above)
    )


def path_or_root(text: str) -> VolumePath:
    """Parse a path inside a volume. A bare spec means the root of its volume."""
    found = any_path(text)
    if isinstance(found, VolumePath):
        return found
    if meant := with_slash(text):
        raise OSError(errno.ENOENT, f"No such file or directory (did you mean {meant}?)", text)
    if meant := with_divider(text):
        raise OSError(errno.ENOTDIR, f"Not a directory (did you mean {meant}?)", text)
    return VolumePath(found, "/")


def with_slash(text: str) -> str:
    """Suggest `photos.vol:/2020` for `photos.vol:2020`, or `photos.vol:/` for `photos.vol:`.

    Return "" unless `photos.vol` is a file and nothing exists under the whole text.
    """
    spec, colon, path = text.partition(":")
    return f"{spec}:/{path}" if colon and os.path.isfile(spec) and not os.path.lexists(text) else ""


def with_divider(text: str) -> str:
    """Suggest `photos.vol:/2020` for `photos.vol/2020` if `photos.vol` is a file. Otherwise return ""."""
    spec, slash, path = text.rpartition("/")
    while slash and not os.path.isfile(spec):
        spec, slash, more = spec.rpartition("/")
        path = f"{more}/{path}"
    return f"{spec}:/{path}" if slash else ""


def with_colon(text: str) -> str:
    """Suggest `gluster://nas/photos:/2020` for `gluster://nas/photos/2020`. Otherwise return "".

    Use this only where a path is required, because a volume name may also contain a slash.
    """
    found = re.fullmatch(r"(gluster://[^/]+/[^/:]+)(/.*)?", text)
    return f"{found[1]}:{found[2] or '/'}" if found else ""


def full_path(text: str) -> VolumePath:
    """Parse `SPEC:/path`. Raise `Usage` if the `:/` is missing."""
    found = any_path(text)
    if isinstance(found, str):
        meant = with_slash(text) or with_divider(text) or with_colon(text)
        meant = meant or f"{text if os.path.isfile(text) else 'SPEC'}:/path"
        raise Usage(f"{text}: this is no path in a volume: write {meant}")
    return found


def require_spec_first(command: str, spec: str, other: str) -> None:
    """Raise `Usage` for swapped arguments, as in `eject b photos.vol`."""
    if os.path.isfile(other) and not os.path.isfile(spec):
        raise Usage(f"{command}: the spec comes first: write volgraph {command} {quoted(other)} {quoted(spec)}")


# --- commands and their options --------------------------------------------------------------------------------------


def add_command(commands: Any, name: str, description: str = "") -> argparse.ArgumentParser:
    """Add a subcommand. Its help text is its summary from `COMMANDS`, followed by `description`."""
    help = COMMANDS[name].help
    others = [other for other, meant in OTHER_NAMES.items() if meant == name]
    parser: argparse.ArgumentParser = commands.add_parser(
        name, aliases=others, help=help, description=f"{help[0].upper()}{help[1:]}. {description}".strip()
    )
    return parser


def add_spec_options(parser: argparse.ArgumentParser, *, waits: bool = True) -> None:
    group = parser.add_argument_group("how the spec is read")
    group.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="put VALUE in the place of ${NAME} in the spec",
        dest="params",
    )
    add_plugin_option(group)
    group.add_argument(
        "--dialect", choices=("modern", "1.3"), default="modern", help="grammar of the volfile (default modern)"
    )
    group.add_argument("--top", metavar="VOLUME", help="use this volume of the spec instead of the last one")
    if waits:
        group.add_argument(
            "--wait",
            type=seconds,
            action=WaitAsSaid,
            default=WAIT_SECONDS,
            metavar="SECONDS",
            help=f"how long to wait for bricks and servers (default {WAIT_SECONDS:g}). If you say it, also for servers"
            " that have yet to start",
        )


class WaitAsSaid(argparse.Action):
    """An explicit `--wait` also sets `args.patient`, to wait for servers that have not started yet."""

    def __call__(
        self, parser: argparse.ArgumentParser, args: argparse.Namespace, value: object, option: str | None = None
    ) -> None:
        args.wait, args.patient = value, True


def add_plugin_option(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--plugin",
        action="append",
        default=[],
        metavar="[TYPE=]MODULE:CLASS",
        help="use a translator of your own; without TYPE= its type is the type_name of the class, or"
        " features/<class-name>",
    )


def spec_options_of(args: argparse.Namespace) -> list[str]:
    """Return the spec options as command-line words, for use in suggested commands."""
    words = [word for pair in args.params for word in ("--set", pair)]
    words += [word for plugin in args.plugin for word in ("--plugin", plugin)]
    words += [] if args.dialect == "modern" else ["--dialect", args.dialect]
    return words + ([] if args.top is None else ["--top", args.top])


def byte_rate(text: str) -> float:
    """Parse a rate in bytes per second, such as `20MB`."""
    try:
        return float(size(1).read(text))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def seconds(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = -1.0
    if not number >= 0:  # also rejects "nan"
        raise argparse.ArgumentTypeError(f"'{text}' is no number of seconds: write 0 or more")
    return number
