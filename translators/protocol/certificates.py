"""TLS configuration for protocol/client and protocol/server. Both sides present a certificate."""

from __future__ import annotations

import errno
import os
from typing import TYPE_CHECKING

from volgraph.graph import fail

if TYPE_CHECKING:
    import ssl

OWN_CERT, PRIVATE_KEY, CA_LIST = (f"/etc/ssl/glusterfs.{kind}" for kind in ("pem", "key", "ca"))
"""The default paths that GlusterFS uses."""
UNUSED = tuple(f"transport.socket.ssl-{name}" for name in ("cert-depth", "dh-param", "ec-curve"))
"""GlusterFS options that OpenSSL's defaults make unnecessary."""
SHOWN_PASSWORD = "the password goes over the network as it is: turn transport.socket.ssl-enabled on"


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
            found.append(f"there is no file {path} on this machine: correct transport.socket.{option}")
        except OSError:
            pass  # the user who checks the spec may not be the one who opens it
    return found


def tls_context(
    server: bool, own_cert: str, private_key: str, ca_list: str, ciphers: str | None = None, check_host: bool = True
) -> ssl.SSLContext:
    """Build the TLS context for a client or server. Raise an `OSError` that names any unusable file."""
    import ssl  # imported late: it is slow to load, and few volumes use TLS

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
    import ssl

    if isinstance(error, ssl.SSLError):
        return OSError(errno.EINVAL, f"TLS cannot use transport.socket.{option}", subject)
    return fail(error.errno or errno.EINVAL, subject)
