"""The TLS files that `init` writes, with or without `--deploy`: their names, their contents and their options."""

import posixpath
from datetime import UTC, datetime, timedelta
from importlib.util import find_spec

from volgraph.graph.extras import install_hint

from ..common import UsageError
from ..init_specs import SpecFile, served_by
lazy from .authority import Authority, new_key

AUTHORITY, CLIENT = "ca", "client"
"""The stems of their .pem and .key files. `CLIENT` is also the name in its certificate."""
SERVER_PREFIX = "server-"
CERTIFICATE_DAYS = 730


def require_cryptography(*alternatives: str) -> None:
    if find_spec("cryptography") is None:
        raise UsageError("TLS certificates need the package cryptography", install_hint("cryptography"), *alternatives)


def host_name(host: str) -> str:
    """Spell a host for use in a file name. scp and tar would misread the colons of an IPv6 address."""
    return host.strip("[]").replace(":", "+")


def host_of(name: str) -> str:
    return name.replace("+", ":")


def server_stem(host: str) -> str:
    return SERVER_PREFIX + host_name(host)


def expiry(days: int) -> str:
    return f"{datetime.now(UTC) + timedelta(days=days):%Y-%m-%d}"


def add_tls(file: SpecFile, directory: str = "") -> None:
    """Require TLS on every connection. The files are in `directory`, relative to the spec, wherever that is."""
    file.tls_directory = directory
    for node in file.of_type("protocol/client", "protocol/server"):
        stem = server_stem(served_by(file).host) if node.children else CLIENT
        names = {"own-cert": f"{stem}.pem", "private-key": f"{stem}.key", "ca-list": f"{AUTHORITY}.pem"}
        tls = {"enabled": "on"} | {key: posixpath.join(directory, name) for key, name in names.items()}
        node.options.update({f"transport.socket.ssl-{key}": value for key, value in tls.items()})
        node.options.update({key: CLIENT for key in node.options if key.endswith(".ssl-allow")})


def authority_files(authority: Authority) -> dict[str, bytes]:
    return {f"{AUTHORITY}.pem": authority.certificate, f"{AUTHORITY}.key": authority.key}


def client_files(authority: Authority, days: int) -> dict[str, bytes]:
    """Issue the files that a `protocol/client` needs, with a new key."""
    key = new_key()
    certificate = authority.for_client(CLIENT, key, days)
    return {f"{AUTHORITY}.pem": authority.certificate, f"{CLIENT}.key": key, f"{CLIENT}.pem": certificate}


def server_files(authority: Authority, host: str, days: int) -> dict[str, bytes]:
    """Issue the files that a `protocol/server` on `host` needs, with a new key."""
    key, stem = new_key(), server_stem(host)
    certificate = authority.for_server(host, key, days)
    return {f"{AUTHORITY}.pem": authority.certificate, f"{stem}.key": key, f"{stem}.pem": certificate}
