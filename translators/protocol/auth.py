"""Access control for attaching to a volume, and TLS configuration for client and server.

Access is granted by address and by login, following the GlusterFS rules.

The address rules and the login rules each accept a client, reject it or abstain. A client may attach if one of them
accepts it and neither rejects it, so a volume without rules is closed to all clients. In strict mode the login rules
must accept the client.

A restriction that cannot be applied is an error, because the server would be more open than its spec says. A permission
that cannot take effect only keeps clients out, and gets a warning.
"""

import errno
import hmac
import ipaddress
import os
import re
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple, NoReturn
lazy import ssl

import attrs
from attrs import frozen

from volgraph.graph import fail
from volgraph.graph.host import IS_WINDOWS
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.options import unless
from volgraph.graph.status import Remedy, refusal
lazy from volgraph.graph.net.tls import limit_depth

log = get_logger()

type Patterns = str | Sequence[str]
type Conflict = tuple[str, str, str]
"""An item of `Translator.problems`: the key of an option, a message and a hint."""

PRIVILEGED_PORTS = 1024
UNIX_PEER = "unix"
"""The address of every client on a unix socket."""

_HOST_NAME = r"(?:[\w-]+\.)*(?!0[xX]|[0-9-]+\.?$)[\w-]+\.?"  # a numeric last label is a mistyped address
_WILDCARD = r"[*?]|\[[^]]+\]"


def listed(patterns: Patterns) -> tuple[str, ...]:
    """Return the non-empty patterns of a sequence or a comma-separated string."""
    words = patterns.split(",") if isinstance(patterns, str) else patterns
    return tuple(word.strip() for word in words if word.strip())


def matches(address: str, patterns: Iterable[str]) -> bool:
    """Return whether an address matches a list of shell patterns and networks, such as 10.0.0.0/8.

    A match with a pattern that starts with `!` overrides all other matches and excludes the address.
    """
    accepted, spellings = False, _spellings(address)
    for pattern in patterns:
        wanted = pattern.removeprefix("!")
        found = any(fnmatchcase(each, wanted) for each in spellings) or _in_network(address, wanted)
        if found and pattern.startswith("!"):
            return False
        accepted = accepted or (found and not pattern.startswith("!"))
    return accepted


def _spellings(address: str) -> list[str]:
    """Return the forms that a wildcard may expect. In IPv6, any run of zero groups may be written out or as `::`."""
    try:
        parsed = ipaddress.IPv6Address(address)
    except ValueError:
        return [address]
    if parsed.ipv4_mapped:
        return [address, str(parsed.ipv4_mapped)]
    groups = [f"{group:x}" for group in struct.unpack("!8H", parsed.packed)]
    runs = [(start, end) for start in range(7) for end in range(start + 2, 9) if set(groups[start:end]) == {"0"}]
    forms = [":".join(groups), *(f"{':'.join(groups[:start])}::{':'.join(groups[end:])}" for start, end in runs)]
    zone = f"%{parsed.scope_id}" if parsed.scope_id else ""
    return [address, *(form + zone for form in forms)]


def _network(pattern: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    """Parse a network or a single address, in any notation. IPv4-mapped IPv6 addresses are returned as IPv4."""
    try:
        network = ipaddress.ip_network(pattern, strict=False)
    except ValueError:
        return None
    if isinstance(network, ipaddress.IPv6Network) and (mapped := network.network_address.ipv4_mapped):
        return ipaddress.IPv4Network((mapped, network.prefixlen - 96))
    return network


def _in_network(address: str, pattern: str) -> bool:
    peer, network = _network(address), _network(pattern)
    return peer is not None and network is not None and peer.network_address in network


def _is_host_name(pattern: str) -> bool:
    return pattern != UNIX_PEER and re.fullmatch(_HOST_NAME, pattern) is not None


def _correction(pattern: str) -> str | None:
    """Return what to write for an address pattern that can never match, or None if it can match."""
    if _network(pattern) or _is_host_name(pattern) or fnmatchcase(UNIX_PEER, pattern):
        return None
    if re.search(r"[\s;]", pattern):
        return "separate addresses with commas"
    if "/" in pattern:
        return "write a valid network, such as 10.0.0.0/8"
    if not re.search(_WILDCARD, pattern):
        return "write an address or a host name, without a port"
    if re.search(r"(?:^|:)0[0-9a-f]", pattern) and ":" in pattern:
        return "omit leading zeros, or write a network, such as 2001:db8::/32"
    shape = re.sub(_WILDCARD, "?", pattern)
    parts = shape.split(".")
    octets = all(re.fullmatch(r"[0-9?]*\?[0-9?]*|0|[1-9][0-9]?|1[0-9]{2}|2[0-4][0-9]|25[0-5]", each) for each in parts)
    ipv4 = octets and (len(parts) == 4 or (len(parts) < 4 and "*" in pattern))
    ipv6 = re.fullmatch(r"[0-9a-f:?]+(%.+)?", shape) and (":" in shape or "*" in pattern)
    return None if ipv4 or ipv6 else "wildcards match only numeric addresses, such as 192.168.1.* or fe80:*"


class Entry(NamedTuple):
    """One item in the list of an address rule."""

    key: str
    text: str

    def __str__(self) -> str:
        return f"{self.text[:60]!r} in {self.key}"

    @property
    def pattern(self) -> str:
        return self.text.removeprefix("!")

    @property
    def restricts(self) -> bool:
        """Whether any part of it is meant to keep clients out. A malformed entry may have several parts."""
        if self.key.endswith(".allow"):
            return "!" in self.text
        return not all(part.startswith("!") for part in self.text.split())


@frozen
class Rules:
    """A server's access options. `allow`, `reject` and `logins` are keyed by volume, `passwords` by user."""

    allow: Mapping[str, Patterns]
    reject: Mapping[str, Patterns]
    logins: Mapping[str, Patterns]
    passwords: Mapping[str, str] = attrs.field(repr=False)
    insecure_ports: bool = True
    strict: bool = False
    certified: Mapping[str, Patterns] = {}
    """The certificate names of the clients that may attach, by volume. Applies only with `tls`."""
    tls: bool = True

    def _entries(self) -> Iterator[Entry]:
        for kind, rules in (("allow", self.allow), ("reject", self.reject)):
            for volume, patterns in rules.items():
                yield from (Entry(f"auth.addr.{volume}.{kind}", each) for each in listed(patterns))

    def host_names(self) -> list[Entry]:
        """Return the entries of the address rules that are host names."""
        return [entry for entry in self._entries() if _is_host_name(entry.pattern)]

    def resolved(self, addresses: Mapping[str, Sequence[str]]) -> Rules:
        """Return these rules with each host name replaced by its `addresses`."""

        def expanded(patterns: Patterns) -> list[str]:
            found = []
            for pattern in listed(patterns):
                sign, name = ("!", pattern[1:]) if pattern.startswith("!") else ("", pattern)
                found += [sign + address for address in addresses.get(name, (name,))]
            return found

        return attrs.evolve(
            self,
            allow={volume: expanded(patterns) for volume, patterns in self.allow.items()},
            reject={volume: expanded(patterns) for volume, patterns in self.reject.items()},
        )

    def refusal(
        self, volume: str, peer: str, username: str | None, password: str | None, certified_name: str = ""
    ) -> str | None:
        """Return why this peer (`address:port`) may not attach to the volume, or None if it may."""
        address, _, port = peer.rpartition(":")
        if matches(address, listed(self.reject.get(volume, ()))):
            return f"auth.addr.{volume}.reject names the address"
        if self.tls and volume in self.certified:
            if certified_name and matches(certified_name, listed(self.certified[volume])):
                return None
            return f"auth.login.{volume}.ssl-allow does not name the certificate of '{certified_name}'"
        accepted = matches(address, listed(self.allow.get(volume, ())))
        if accepted and not self.insecure_ports and port.isdigit() and int(port) >= PRIVILEGED_PORTS:
            return "the client's port is not privileged"
        if username is not None and username in listed(self.logins.get(volume, ())):
            known = self.passwords.get(username)
            if known is None or not hmac.compare_digest(_encoded(known), _encoded(password or "")):
                return "wrong password"
            return None
        if accepted and self.strict:
            return "a login is required"
        if accepted:
            return None
        if volume not in self.allow and volume not in self.logins:
            return f"neither auth.addr.{volume}.allow nor auth.login.{volume}.allow is set at the server"
        return "neither the address nor the login is allowed"

    def excludes(self, peer: str, volumes: Iterable[str]) -> bool:
        """True if `reject`, or a `!` entry of `allow`, names this peer (`address:port`) for any of the volumes."""
        address = peer.rpartition(":")[0]
        return any(
            matches(address, listed(self.reject.get(volume, ())))
            or not matches(address, ("*", *listed(self.allow.get(volume, ()))))
            for volume in volumes
        )

    def unenforceable(self, volumes: Collection[str]) -> list[Conflict]:
        """Return the restrictions that cannot be applied on a server with these volumes below it."""
        malformed = [
            (entry.key, f"{entry} can match no address", hint)
            for entry in self._entries()
            if entry.restricts and (hint := _correction(entry.pattern))
        ]
        return [*malformed, *self._idle_exclusions(volumes), *self._idle_certificates(volumes), *self._idle_logins()]

    def _idle_exclusions(self, volumes: Collection[str]) -> Iterator[Conflict]:
        attachable = {*self.allow, *self.logins, *self.certified}
        for volume, patterns in self.reject.items():
            key = f"auth.addr.{volume}.reject"
            if volume not in volumes:
                yield unknown_volume(key, volume, volumes)
            elif _has_only_exceptions(patterns):
                yield key, f"{key} lists no address to reject", "remove the '!', which marks an exception"
            elif listed(patterns) and attachable and volume not in attachable:
                hint = f"name a volume that clients attach to: {', '.join(sorted(attachable))}"
                yield key, f"{key} rejects no client, because none attaches to '{volume}'", hint
        for volume, patterns in self.allow.items():
            key = f"auth.addr.{volume}.allow"
            if _has_only_exceptions(patterns) and (volume in self.logins or volume in self.certified):
                hint = f"list the addresses in auth.addr.{volume}.reject, without '!'"
                yield key, f"{key} does not keep out a client that has a login", hint

    def _idle_certificates(self, volumes: Collection[str]) -> Iterator[Conflict]:
        for volume in self.certified:
            key = f"auth.login.{volume}.ssl-allow"
            if volume not in volumes:
                yield unknown_volume(key, volume, volumes)
            elif not self.tls:
                yield key, f"{key} cannot be applied without TLS", "turn on transport.socket.ssl-enabled, or remove it"

    def _idle_logins(self) -> Iterator[Conflict]:
        open_volumes = [volume for volume, patterns in self.allow.items() if listed(patterns) and not self.strict]
        for user, password in self.passwords.items():
            key = f"auth.login.{user}.password"
            if password == "":
                yield key, f"{key} is empty", "set a password; if it is a parameter, check the value that you pass"
            elif open_volumes and not self._users():
                volume = open_volumes[0]
                hint = f"replace auth.addr.{volume}.allow with: auth.login.{volume}.allow {user}"
                yield key, f"{key} is set, but no client needs a password", hint

    def ineffective_permissions(self, kind: str) -> Iterator[str]:
        """Yield a warning for each entry of the `allow` or `reject` rules that should admit clients, and cannot."""
        for entry in self._entries():
            if entry.key.endswith(kind) and not entry.restricts and (hint := _correction(entry.pattern)):
                yield f"{entry} has no effect: {hint}"

    def ineffective_passwords(self, export: str) -> Iterator[str]:
        """Yield a warning for each password of a user who may attach to no volume."""
        for user in sorted(set(self.passwords) - self._users()):
            yield f"auth.login.{user}.password has no effect: allow the user {user} by auth.login.{export}.allow"

    def _users(self) -> set[str]:
        return {user for allowed in self.logins.values() for user in listed(allowed)}

    def mistakes(self, volumes: Sequence[str]) -> list[str]:
        """Return warnings about likely mistakes, such as rules that admit no client or bypass the password."""
        if not self.allow and not self.logins and not (self.tls and self.certified):
            return [f"no client may attach: list the allowed addresses in auth.addr.{volumes[0]}.allow"]
        found = [
            f"the addresses in auth.addr.{volume}.allow need no password: "
            "remove that line, or turn strict-auth-accept on"
            for volume in self.logins
            if listed(self.allow.get(volume, ())) and not self.strict
        ]
        without_password = sorted(self._users() - set(self.passwords))
        return found + [f"{user} cannot log in: set auth.login.{user}.password" for user in without_password]


def unknown_volume(key: str, name: str, volumes: Collection[str]) -> Conflict:
    return key, f"no volume '{name}' below this server", f"the volumes below it are: {', '.join(sorted(volumes)[:20])}"


def _has_only_exceptions(patterns: Patterns) -> bool:
    entries = listed(patterns)
    return bool(entries) and all(each.startswith("!") for each in entries)


def _encoded(password: str) -> bytes:
    """A password need not be UTF-8, and a `UnicodeEncodeError` would contain it."""
    return password.encode(errors="surrogatepass")


# --- TLS --------------------------------------------------------------------------------------------------------------
# Both client and server present a certificate.

# The default paths are those that GlusterFS uses.
OWN_CERT = "/etc/ssl/glusterfs.pem"
PRIVATE_KEY = "/etc/ssl/glusterfs.key"
CA_LIST = "/etc/ssl/glusterfs.ca"
UNUSED = (
    *(f"transport.socket.ssl-{name}" for name in ("dh-param", "ec-curve")),
    *(f"transport.socket.{name}" for name in ("keepalive*", "lowlat", "nodelay", "own-thread", "read-fail-log")),
    *(f"transport.{name}" for name in ("address-family", "ib-verbs.*", "keepalive", "rdma.*", "tcp-user-timeout")),
    *("tcp-window-size", "transport.window-size", "transport.socket.window-size", "window-size", "non-blocking-io"),
    *("address-family", "ib-verbs-*", "limits.transaction-size", "event-threads", "own-thread", "grace-timeout"),
    *("debug", "rpc-auth.auth-*", "rpc-auth.addr.namelookup", "volume-id"),
)
"""The GlusterFS options that both clients and servers ignore. Most tune sockets, other transports or OpenSSL.

List no option that restricts access, such as `ssl-crl-path` or `rpc-auth.addr.*.reject`: a spec with one must fail.
"""
UNLESS_TLS = unless("transport.socket.ssl-enabled is on", lambda node: node.ssl_enabled)
CLEARTEXT_PASSWORD = "the password is sent unencrypted: turn on transport.socket.ssl-enabled"


def is_local(host: str) -> bool:
    """Return whether a connection to this host or unix socket stays on the local machine."""
    return host.startswith(("/", "127.")) or host in ("localhost", "::1")


def forgotten_tls(enabled: bool | None, own_cert: str, private_key: str, ca_list: str) -> list[Conflict]:
    """Return a problem if a node has TLS files, and would use clear text only because that is the default."""
    key = "transport.socket.ssl-enabled"
    if enabled is None and (own_cert, private_key, ca_list) != (OWN_CERT, PRIVATE_KEY, CA_LIST):
        return [(key, f"TLS files are named, but {key} is not set", f"set {key} to on, or to off for clear text")]
    return []


def missing_files(own_cert: str, private_key: str, ca_list: str) -> list[str]:
    """Return a warning for each missing file. It is no error: the spec may be meant for another machine."""
    files = {"ssl-own-cert": own_cert, "ssl-private-key": private_key, "ssl-ca-list": ca_list}
    found = []
    for option, path in files.items():
        try:
            os.stat(path)
        except FileNotFoundError:
            found.append(f"{path} does not exist on this machine: correct transport.socket.{option}")
        except OSError as error:  # the user who checks the spec may not be the one who opens it
            log_ignored(log, error)
    return found


def tls_context(
    server: bool,
    own_cert: str,
    private_key: str,
    ca_list: str,
    ciphers: str | None = None,
    check_host: bool = True,
    depth: int | None = None,
) -> ssl.SSLContext:
    """Build the TLS context for a client or server. Raise an `OSError` that names any unusable file."""
    for option, path in (("ssl-own-cert", own_cert), ("ssl-private-key", private_key), ("ssl-ca-list", ca_list)):
        if IS_WINDOWS and path in (OWN_CERT, PRIVATE_KEY, CA_LIST):
            raise OSError(errno.EINVAL, f"set transport.socket.{option}: on Windows, any user can create {path}")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.check_hostname = check_host and not server
    context.verify_mode = ssl.CERT_REQUIRED
    if depth is not None:
        limit_depth(context, depth)
    try:
        context.load_verify_locations(ca_list)
    except (OSError, ssl.SSLError) as error:
        raise _unusable(error, ca_list, "ssl-ca-list") from None
    try:
        load_key_pair(context, own_cert, private_key)
    except EncryptedKey:
        raise refusal(errno.EINVAL, *encrypted_key_advice(private_key)) from None
    except (OSError, ssl.SSLError) as error:
        raise _unusable(error, f"{own_cert}, {private_key}", "ssl-own-cert or ssl-private-key") from None
    if ciphers is not None:
        try:
            context.set_ciphers(ciphers)
        except ssl.SSLError as error:
            raise _unusable(error, ciphers, "ssl-cipher-list") from None
    return context


class EncryptedKey(Exception):
    """A private key needs a passphrase, which a service has no way to get."""


def load_key_pair(context: ssl.SSLContext, own_cert: str, private_key: str) -> None:
    """Load a certificate and its key. Raise `EncryptedKey` where OpenSSL would prompt on the terminal."""

    def refuse_passphrase() -> NoReturn:
        raise EncryptedKey

    context.load_cert_chain(own_cert, private_key, password=refuse_passphrase)


def encrypted_key_advice(path: str) -> tuple[str, Remedy, Remedy]:
    return (
        f"the TLS key {path} is encrypted with a passphrase",
        Remedy("to write a copy without one", ("openssl", "pkey", "-in", path, "-out", f"{path}.plain")),
        Remedy("then name that copy in transport.socket.ssl-private-key"),
    )


def _unusable(error: OSError, subject: str, option: str) -> OSError:
    """Return the error to raise for `error`. `SSLError` is an `OSError` whose number is not an errno."""
    if isinstance(error, ssl.SSLError):
        return OSError(errno.EINVAL, f"TLS cannot use transport.socket.{option}", subject)
    return fail(error.errno or errno.EINVAL, subject)
