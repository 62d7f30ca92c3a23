"""Access control for attaching to a volume, and TLS configuration for client and server.

Access is granted by address and by login, following the GlusterFS rules.

The address rules and the login rules each accept a client, reject it or abstain. A client may attach if one of them
accepts it and neither rejects it, so a volume without rules is closed to all clients. In strict mode the login rules
must accept the client.

A rule that cannot take effect never stops a server from starting. It is reported with the prefix `SECURITY`.
"""

import errno
import hmac
import ipaddress
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
lazy import ssl

import attrs
from attrs import frozen

from volgraph.graph import fail
from volgraph.graph.host import IS_WINDOWS
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.options import unless

log = get_logger()

type Patterns = str | Sequence[str]

PRIVILEGED_PORTS = 1024
UNIX_PEER = "unix"
"""The address of every client on a unix socket."""
SECURITY = "SECURITY"
"""Prefix of the warnings about a server that is more open than its spec suggests."""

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
    accepted = False
    for pattern in patterns:
        wanted = pattern.removeprefix("!")
        found = fnmatchcase(address, wanted) or _in_network(address, wanted)
        if found and pattern.startswith("!"):
            return False
        accepted = accepted or (found and not pattern.startswith("!"))
    return accepted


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


def _flaw(pattern: str) -> str | None:
    """Return why an address pattern can never match, or None if it can."""
    if _network(pattern) or _is_host_name(pattern) or fnmatchcase(UNIX_PEER, pattern):
        return None
    if len(pattern.split()) > 1:
        return "separate addresses with commas"
    if "/" in pattern:
        return "it is not a valid network, such as 10.0.0.0/8"
    if not re.search(_WILDCARD, pattern):
        return "it is not an address or a host name"
    shape = re.sub(_WILDCARD, "?", pattern)
    parts = shape.split(".")
    octets = all(re.fullmatch(r"[0-9?]*\?[0-9?]*|0|[1-9][0-9]?|1[0-9]{2}|2[0-4][0-9]|25[0-5]", each) for each in parts)
    ipv4 = octets and (len(parts) == 4 or (len(parts) < 4 and "*" in pattern))
    ipv6 = re.fullmatch(r"[0-9a-f:?]+(%.+)?", shape) and (":" in shape or "*" in pattern)
    return None if ipv4 or ipv6 else "wildcards match only numeric addresses, such as 192.168.1.* or fe80:*"


def no_effect(rule: str, reason: str) -> str:
    """Format the warning for a rule that cannot take effect."""
    return f"{SECURITY}: {rule} has no effect: {reason}"


@frozen
class Rules:
    """A server's access options. `allow`, `reject` and `logins` are keyed by volume, `passwords` by user."""

    allow: Mapping[str, Patterns]
    reject: Mapping[str, Patterns]
    logins: Mapping[str, Patterns]
    passwords: Mapping[str, str]
    insecure_ports: bool = True
    strict: bool = False
    certified: Mapping[str, Patterns] = {}
    """The certificate names of the clients that may attach, by volume. Applies only with `tls`."""
    tls: bool = True

    def _address_patterns(self) -> Iterator[tuple[str, str]]:
        """Yield the option key and the pattern, without its `!`, for every entry of the address rules."""
        for kind, rules in (("allow", self.allow), ("reject", self.reject)):
            for volume, patterns in rules.items():
                for pattern in listed(patterns):
                    yield f"auth.addr.{volume}.{kind}", pattern.removeprefix("!")

    def host_names(self) -> list[tuple[str, str]]:
        """Return the option key and the name for every host name in the address rules."""
        return [(key, pattern) for key, pattern in self._address_patterns() if _is_host_name(pattern)]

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
            if known is None or not hmac.compare_digest(known.encode(), (password or "").encode()):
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

    def ineffective_allows(self) -> Iterator[str]:
        """Yield a warning for each allowed address that can match no client."""
        return self._flawed_patterns("allow")

    def ineffective_rejects(self, volumes: Collection[str]) -> Iterator[str]:
        """Yield a warning for each `reject` rule that cannot take effect on a server with these volumes below it."""
        yield from self._flawed_patterns("reject")
        attachable = {*self.allow, *self.logins, *(self.certified if self.tls else ())}
        for volume, patterns in self.reject.items():
            key = f"auth.addr.{volume}.reject"
            if volume not in volumes:
                yield no_effect(key, f"there is no volume '{volume}' below this server")
            elif all(pattern.startswith("!") for pattern in listed(patterns)):
                yield no_effect(key, "it lists no address to reject ('!' marks an exception)")
            elif attachable and volume not in attachable:
                yield no_effect(key, f"clients attach to {', '.join(sorted(attachable))}, not to {volume}")

    def ineffective_certificates(self, volumes: Collection[str]) -> Iterator[str]:
        """Like `ineffective_rejects`, for the `ssl-allow` rules."""
        for volume in self.certified:
            key = f"auth.login.{volume}.ssl-allow"
            if volume not in volumes:
                yield no_effect(key, f"there is no volume '{volume}' below this server")
            elif not self.tls:
                yield no_effect(key, "transport.socket.ssl-enabled is off")

    def ineffective_passwords(self, export: str) -> Iterator[str]:
        """Yield a warning for each password of a user who may attach to no volume."""
        for user in sorted(set(self.passwords) - self._users()):
            yield f"auth.login.{user}.password has no effect: allow the user {user} by auth.login.{export}.allow"

    def _flawed_patterns(self, kind: str) -> Iterator[str]:
        for key, pattern in self._address_patterns():
            if key.endswith(kind) and (flaw := _flaw(pattern)):
                yield no_effect(f"{pattern[:60]!r} in {key}", flaw)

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


# --- TLS --------------------------------------------------------------------------------------------------------------
# Both client and server present a certificate.

OWN_CERT, PRIVATE_KEY, CA_LIST = (f"/etc/ssl/glusterfs.{kind}" for kind in ("pem", "key", "ca"))
"""The default paths that GlusterFS uses."""
UNUSED = (
    *(f"transport.socket.ssl-{name}" for name in ("cert-depth", "dh-param", "ec-curve")),
    *(f"transport.socket.{name}" for name in ("keepalive*", "lowlat", "nodelay", "own-thread", "read-fail-log")),
    *(f"transport.{name}" for name in ("address-family", "ib-verbs.*", "keepalive", "rdma.*", "tcp-user-timeout")),
    *("tcp-window-size", "transport.window-size", "transport.socket.window-size", "window-size", "non-blocking-io"),
    *("address-family", "ib-verbs-*", "limits.transaction-size", "event-threads", "own-thread", "grace-timeout"),
    *("debug", "rpc-auth.*", "volume-id"),
)
"""The GlusterFS options that both clients and servers ignore. Most tune sockets, other transports or OpenSSL."""
UNLESS_TLS = unless("transport.socket.ssl-enabled is on", lambda node: node.ssl_enabled)
CLEARTEXT_PASSWORD = "the password is sent unencrypted: turn on transport.socket.ssl-enabled"


def is_local(host: str) -> bool:
    """Return whether a connection to this host or unix socket stays on the local machine."""
    return host.startswith(("/", "127.")) or host in ("localhost", "::1")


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
    server: bool, own_cert: str, private_key: str, ca_list: str, ciphers: str | None = None, check_host: bool = True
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
    try:
        context.load_verify_locations(ca_list)
    except (OSError, ssl.SSLError) as error:
        raise _unusable(error, ca_list, "ssl-ca-list") from None
    try:
        context.load_cert_chain(own_cert, private_key)
    except (OSError, ssl.SSLError) as error:
        raise _unusable(error, f"{own_cert}, {private_key}", "ssl-own-cert or ssl-private-key") from None
    if ciphers is not None:
        try:
            context.set_ciphers(ciphers)
        except ssl.SSLError as error:
            raise _unusable(error, ciphers, "ssl-cipher-list") from None
    return context


def _unusable(error: OSError, subject: str, option: str) -> OSError:
    """Return the error to raise for `error`. `SSLError` is an `OSError` whose number is not an errno."""
    if isinstance(error, ssl.SSLError):
        return OSError(errno.EINVAL, f"TLS cannot use transport.socket.{option}", subject)
    return fail(error.errno or errno.EINVAL, subject)
