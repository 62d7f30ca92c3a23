"""`renew` for a volume of plain `init`. Its specs and their TLS directories are beside the authority's directory."""

import errno
import os
import re
from collections.abc import Mapping
from pathlib import Path

import attrs

from volgraph.graph.status import Remedy, refusal
from volgraph.text import quoted
from volgraph.volspec import SpecError, Volume, load
lazy from volgraph.translators.protocol import parse_endpoints

from ..common import report
from ..init_files import TLS_SUFFIX, create_files, issue_files, print_written, server_steps, step, tls_path, use_tls
from ..init_specs import Member, Specs, operand
from .credentials import CLIENT, SERVER_PREFIX, client_files, expiry, host_of
from .layout import create_directory, parsing, renewed_certificate, replace_file
from .plan import SPEC_SUFFIXES
from .resize import served_member
lazy from .authority import Authority


def _server_certificates(root: Path) -> dict[Path, str]:
    """Return the host of each server's certificate. Another volume, such as data.old, has none at these names."""
    pattern = re.compile(rf"{re.escape(root.stem)}\.[^.]+{re.escape(TLS_SUFFIX)}")
    directories = sorted(each for each in root.parent.iterdir() if pattern.fullmatch(each.name))
    # By the keys too, so that a missing certificate is an error.
    paths = (each for directory in directories for each in directory.iterdir() if each.suffix in (".pem", ".key"))
    return {
        path.with_suffix(".pem"): host_of(path.stem.removeprefix(SERVER_PREFIX))
        for path in paths
        if path.name.startswith(SERVER_PREFIX)
    }


def _volumes(path: Path, kind: str) -> list[Volume]:
    """Return the volumes of one type in a spec. An unreadable spec must not hold up the certificates."""
    try:
        return [each for each in load(path).volumes.values() if each.type.text == kind]
    except OSError, SpecError:
        report(f"warning: cannot read {quoted(str(path))}, so a server that only it names is left out")
        return []


def _require_all_servers(root: Path, hosts: Mapping[Path, str]) -> None:
    """Raise ENOENT if a spec beside the authority names a server without a certificate here, which would expire."""
    pattern = re.compile(rf"{re.escape(root.stem)}\.[^.]+\.vol")
    renewed = {path.parent.stem for path in hosts}
    server_specs = sorted(each for each in root.parent.iterdir() if pattern.fullmatch(each.name))
    for spec in (each for each in server_specs if each.stem not in renewed):
        if any(map(_has_tls, _volumes(spec, "protocol/server"))):  # otherwise it is another volume, such as data.old
            raise _lost_server(spec, "its server", f"delete {spec.name}")
    client_specs = [path for path in map(root.with_suffix, SPEC_SUFFIXES) if path.exists()]
    for spec in (*client_specs, *(each for each in server_specs if each.stem in renewed)):
        for client in filter(_has_tls, _volumes(spec, "protocol/client")):
            with parsing(spec):
                endpoints = parse_endpoints(client.option_map.get("remote-host", ""))
            if endpoints[0].host.lower() not in hosts.values():
                raise _lost_server(spec, f"the server of {client.name}", f"remove {client.name} from {spec.name}")


def _has_tls(volume: Volume) -> bool:
    """Return whether a volume uses a TLS directory of `init`."""
    return Path(volume.option_map.get("transport.socket.ssl-own-cert", "")).parent.suffix == TLS_SUFFIX


def _lost_server(spec: Path, needed: str, removal: str) -> OSError:
    restore = Remedy(f"copy the server's {TLS_SUFFIX} directory here from its host")
    gone = Remedy(f"if that server is gone, {removal}")
    return refusal(errno.ENOENT, f"{spec} needs a certificate that is not here: that of {needed}", restore, gone)


def renew_all(root: Path, authority: Authority, days: int) -> None:
    """Replace every certificate, or none if one is unusable. If the clients' directory is lost, issue a new one."""
    hosts, client = _server_certificates(root), root.with_suffix(TLS_SUFFIX)
    if not hosts:
        restore = Remedy(f"put {root.name} beside the {TLS_SUFFIX} directories of the servers, or copy those here")
        raise refusal(errno.ENOENT, f"no certificate of a server is beside {root}", restore)
    _require_all_servers(root, hosts)
    is_lost = not os.path.lexists(client)
    relays = [path.parent for path in hosts if path.with_name(f"{CLIENT}.key").exists()]
    clients = [each / f"{CLIENT}.pem" for each in (relays if is_lost else [client, *relays])]
    renewed = {path: renewed_certificate(path, hosts.get(path), authority, days) for path in (*clients, *hosts)}
    if is_lost:
        create_directory(client, client_files(authority, days))
    for path, certificate in renewed.items():
        replace_file(path, certificate)

    print(f"renewed the certificates until {expiry(days)}\n\nTo load them, run these in any order:")
    for path, host in hosts.items():
        print(_reload_step(path.parent, host))
    print(f"\nCopy {quoted(str(client))} to the other clients. Run `volgraph reload` wherever a mount or keeper runs.")
    print("Applications that open the spec themselves must reload it too, or restart.")


def _reload_step(directory: Path, host: str) -> str:
    address = f"[{host}]" if ":" in host else host
    spec = directory.with_suffix(".vol")
    if Member("/", address).is_here:
        return step(("volgraph", "reload", operand(str(spec))))
    copy = ("scp", "-rp", operand(str(directory)), f"{address}:")
    return step(copy, ("ssh", host, "volgraph", "reload", spec.name))


def add_server(root: Path, authority: Authority, days: int, text: str) -> None:
    """Write a server's files, and a volume for the clients' spec. The operator decides where that goes."""
    member, specs = served_member(text), Specs(str(root.with_suffix(".vol")))
    while os.path.lexists(specs.server_file(member).path):
        member = attrs.evolve(member, name=f"{member.name}-new")
    specs.attach(specs.main, member)
    use_tls(specs)
    (server,), addition = specs.servers, specs.main
    addition.path = str(Path(server.path).with_suffix(".for-clients.txt"))
    addition.about = "Add this volume to the clients' spec. To replace a server, give it that server's volume name."
    create_files([server, addition], {tls_path(server): issue_files(server, authority, days)})

    print_written([server])
    print(*server_steps(server, ["--new-disk"]), sep="\n")
    print(f"\nThen put the volume in {quoted(addition.path)} into every copy of the clients' spec,")
    print("reload the clients, and run `volgraph accept`.")
