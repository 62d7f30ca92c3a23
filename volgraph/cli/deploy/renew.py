"""renew: issue new certificates for a volume that `init` wrote, or change its servers."""

import argparse
import errno
from pathlib import Path
from typing import Any

from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.status import Remedy, refusal
from volgraph.text import quoted
from volgraph.volspec import SpecError

from ..common import UsageError, add_command, report
from ..init_files import AUTHORITY_SUFFIX
from . import plain
from .credentials import (
    AUTHORITY,
    CERTIFICATE_DAYS,
    CLIENT,
    expiry,
    host_name,
    host_of,
    require_cryptography,
    server_stem,
)
from .layout import (
    AUTHORITY_DIRECTORY,
    FORMAT,
    FORMAT_FILE,
    SERVERS,
    install_commands,
    parsing,
    renewed_certificate,
    replace_file,
)
from .resize import Deployment, already_a_server, create_server_directory, grow, new_server, served_member, shrink
lazy from .authority import Authority

log = get_logger()

DAYS_MAX = 3650


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "renew",
        "Then follow the printed steps, which load them without a restart. The old certificates stay valid until they"
        " expire, so the order does not matter. With --grow or --shrink, change the servers of a deployment instead,"
        " and print the steps that apply this to the hosts. If that is interrupted, repeat it.",
    )
    parser.add_argument(
        "directory", metavar="DIR", help="the directory of `init --deploy`, or the NAME.authority of plain `init`"
    )
    parser.add_argument(
        "--days",
        type=int,
        default=CERTIFICATE_DAYS,
        metavar="N",
        help=f"how long the certificates are valid (default {CERTIFICATE_DAYS})",
    )
    change = parser.add_mutually_exclusive_group()
    change.add_argument(
        "--grow",
        nargs="+",
        action="extend",
        metavar="MEMBER",
        help="add replicas on new servers, each written as HOST[:PORT]:/DIR",
    )
    change.add_argument(
        "--shrink", nargs="+", action="extend", metavar="NAME", help="remove these replicas, and their servers"
    )
    change.add_argument(
        "--add",
        metavar="MEMBER",
        help="only write the files of a new server, HOST[:PORT]:/DIR, such as one that replaces another",
    )
    parser.set_defaults(run=renew)


def renew(args: argparse.Namespace) -> int:
    if not 0 < args.days <= DAYS_MAX:
        raise UsageError(f"--days must be from 1 to {DAYS_MAX}")
    require_cryptography()
    root = Path(args.directory)
    is_plain = root.suffix == AUTHORITY_SUFFIX and not (root / AUTHORITY_DIRECTORY).exists()
    authority = _authority_of(root, root if is_plain else root / AUTHORITY_DIRECTORY)
    if is_plain and (args.grow or args.shrink):
        raise UsageError("--grow and --shrink need a deployment", "use --add, and edit the clients' spec yourself")
    if args.grow:
        grow(root, args.grow, authority, args.days)
    elif args.shrink:
        shrink(root, args.shrink)
    elif args.add is not None:
        (plain.add_server if is_plain else _add_server)(root, authority, args.days, args.add)
    else:
        (plain.renew_all if is_plain else _renew_all)(root, authority, args.days)
    return 0


def _authority_of(root: Path, directory: Path) -> Authority:
    key = directory / f"{AUTHORITY}.key"
    if not key.exists():
        remedy = Remedy(f"name the directory of `init --deploy`, or the NAME{AUTHORITY_SUFFIX} beside the spec")
        raise refusal(errno.ENOENT, f"{key} is missing", remedy)
    if (root / FORMAT_FILE).read_bytes().strip() != FORMAT.strip():
        raise refusal(errno.EINVAL, f"{root} has an unknown format", Remedy("use the release that has written it"))
    with parsing(key.parent):
        return Authority(key.with_suffix(".pem").read_bytes(), key.read_bytes())


def _renew_all(root: Path, authority: Authority, days: int) -> None:
    """Replace every certificate, or none if one is unusable."""
    servers = sorted(each for each in (root / SERVERS).iterdir() if each.is_dir())
    client = root / CLIENT / f"{CLIENT}.pem"
    hosts = {each / f"{server_stem(each.name)}.pem": host_of(each.name) for each in servers}
    renewed = {path: renewed_certificate(path, hosts.get(path), authority, days) for path in (client, *hosts)}
    renewed |= dict.fromkeys(root.glob(f"{SERVERS}/*/{client.name}"), renewed[client])
    for path, certificate in renewed.items():
        replace_file(path, certificate)
    _update_scripts(root)
    print(f"renewed the certificates until {expiry(days)}\n\nTo load them, run these in any order:")
    print(*install_commands(root, (each.name for each in servers)), sep="\n")


def _update_scripts(root: Path) -> None:
    """Bring the scripts and units up to date. No failure of this may hold up the certificates."""
    try:
        deployment = Deployment.read(root)
        with ignoring(log, errno.EINVAL):  # it is no plain mirror of servers
            deployment.add_keepers()
        if deployment.write():
            print("updated the install scripts and the units")
    except (OSError, SpecError, UsageError) as error:
        report(f"warning: the install scripts and the units are not updated: {error}")


def _add_server(root: Path, authority: Authority, days: int, text: str) -> None:
    """Write a server's directory, and a volume for the clients' spec. The operator decides where that goes."""
    member = served_member(text)
    directory = root / SERVERS / host_name(member.host)
    if directory.exists():
        raise already_a_server(member)
    bundle, specs = new_server(root, member, authority, days)
    spec, addition = bundle.spec, "for-clients.txt"
    specs.main.about = f"Add this volume to {spec}. To replace a server, give it the name of that server's volume."
    create_server_directory(root, directory.name, bundle.contents() | {addition: specs.main.text().encode()})
    print(f"wrote {quoted(str(directory))}\n\nStart the server:")
    print(*install_commands(root, [directory.name], client=False), sep="\n")
    print(f"\nTo replace a server, put the volume in {quoted(str(directory / addition))} into every copy of {spec},")
    print("install those, and run `volgraph accept`. To add a replica instead, repeat this command with --grow.")
