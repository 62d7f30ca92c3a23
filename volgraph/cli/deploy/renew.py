"""renew: issue new certificates for a deployment, or the directory of a further server."""

from __future__ import annotations

import argparse
import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import attrs

from volgraph.graph.status import Remedy, refusal
from volgraph.text import quoted
from volgraph.volspec import load

from ..common import UsageError, add_command
from ..init_specs import Specs, parse_member, with_names, with_ports
from .layout import (
    AUTHORITY_DIRECTORY,
    CERTIFICATE_DAYS,
    FORMAT,
    FORMAT_FILE,
    SERVERS,
    Bundle,
    create_directory,
    expiry,
    install_commands,
    replace_file,
    require_cryptography,
)
from .plan import AUTHORITY, CLIENT, SPEC_SUFFIXES, add_tls, check_path, host_name, host_of, server_stem, volume_name

if TYPE_CHECKING:
    from .authority import Authority

DAYS_MAX = 3650


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "renew",
        "Then run each install script again, which loads them without a restart. The old certificates stay valid until"
        " they expire, so the order does not matter.",
    )
    parser.add_argument("directory", metavar="DIR", help="a directory that `init --deploy` has written")
    parser.add_argument(
        "--days",
        type=int,
        default=CERTIFICATE_DAYS,
        metavar="N",
        help=f"how long the certificates are valid (default {CERTIFICATE_DAYS})",
    )
    parser.add_argument(
        "--add",
        metavar="MEMBER",
        help="only write the directory of a new server, HOST[:PORT]:/DIR, with its certificate",
    )
    parser.set_defaults(run=renew)


def renew(args: argparse.Namespace) -> int:
    if not 0 < args.days <= DAYS_MAX:
        raise UsageError(f"--days must be from 1 to {DAYS_MAX}")
    require_cryptography()
    root = Path(args.directory)
    authority = _authority_of(root)
    if args.add is None:
        _renew_all(root, authority, args.days)
    else:
        _add_server(root, authority, args.days, args.add)
    return 0


@contextmanager
def _parsing(path: Path) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise refusal(errno.EINVAL, f"{path} is not usable: {error}", Remedy("restore it from a backup")) from None


def _authority_of(root: Path) -> Authority:
    from .authority import Authority

    key = root / AUTHORITY_DIRECTORY / f"{AUTHORITY}.key"
    if not key.exists():
        raise refusal(errno.ENOENT, f"{key} is missing", Remedy("name the directory that `init --deploy` has written"))
    if (root / FORMAT_FILE).read_bytes().strip() != FORMAT.strip():
        raise refusal(errno.EINVAL, f"{root} has an unknown format", Remedy("use the release that has written it"))
    with _parsing(key.parent):
        return Authority(key.with_suffix(".pem").read_bytes(), key.read_bytes())


def _renew_all(root: Path, authority: Authority, days: int) -> None:
    """Replace every certificate, or none if one is unusable."""
    servers = sorted(each for each in (root / SERVERS).iterdir() if each.is_dir())
    client, renewed = root / CLIENT / f"{CLIENT}.pem", dict[Path, bytes]()
    hosts = {each / f"{server_stem(each.name)}.pem": host_of(each.name) for each in servers}
    for path in (client, *hosts):
        key = path.with_suffix(".key").read_bytes()
        with _parsing(path):
            renewed[path] = authority.renewed(path.read_bytes(), key, hosts.get(path), days)
    renewed |= dict.fromkeys(root.glob(f"{SERVERS}/*/{client.name}"), renewed[client])
    for path, certificate in renewed.items():
        replace_file(path, certificate)
    print(f"renewed the certificates until {expiry(days)}\n\nTo load them, run these in any order:")
    print(*install_commands(root, (each.name for each in servers)), sep="\n")


def _add_server(root: Path, authority: Authority, days: int, text: str) -> None:
    """Write a server's directory, and a volume for the clients' spec. The operator decides where that goes."""
    (member,) = with_ports(with_names([parse_member(text)]))
    if not member.host:
        raise UsageError(f"{quoted(text)} is not on a server", "write HOST[:PORT]:/DIR")
    check_path(member.directory)
    directory = root / SERVERS / host_name(member.host)
    if directory.exists():
        replace = Remedy("to replace its disk or its machine, run its install script with --new-disk")
        raise refusal(errno.EEXIST, f"{member.host} is already a server of this deployment", replace)
    found = [each for each in (root / CLIENT).iterdir() if each.suffix in SPEC_SUFFIXES]
    if len(found) != 1:
        raise refusal(errno.EINVAL, f"{root / CLIENT} must contain exactly one spec")
    spec, specs = found[0], Specs(found[0].name)
    taken = load(spec).volumes
    while member.name in taken or any(root.glob(f"{SERVERS}/*/{specs.server_file(member).path}")):
        member = attrs.evolve(member, name=f"{member.name}-new")
    specs.attach(specs.main, member)
    for file in (specs.main, *specs.servers):
        add_tls(file)
    specs.main.about = f"Add this volume to {spec.name}. To replace a server, give it the name of that server's volume."
    bundle, addition = Bundle(volume_name(spec.name), spec.name, is_new=True), "for-clients.txt"
    bundle.add_servers(specs.servers, authority, days)
    create_directory(directory, bundle.contents() | {addition: specs.main.text().encode()})
    print(f"wrote {quoted(str(directory))}\n\nStart the server:")
    print(*install_commands(root, [directory.name], client=False), sep="\n")
    print(f"\nThen put the volume in {quoted(str(directory / addition))} into every copy of {spec.name},")
    print("install those, and run `volgraph accept`. A mirror with strict-writes must be converted before it can grow.")
