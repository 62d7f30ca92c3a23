"""The protocol number, which keeps releases that would harm each other's data away from one volume.

The wire, the control and reload sockets and the format file of a strict brick all carry it. Raise it only if a volume
would be wrong with mixed versions, because every host must then stop for the upgrade.
"""

import errno

from volgraph.graph.status import refusal

PROTOCOL = 2
UNNUMBERED = 1
"""The protocol of a volgraph peer that states none."""


def protocol_of(message: object) -> int:
    """Return the number that a request or reply in JSON states."""
    number = message.get("protocol") if isinstance(message, dict) else None
    return number if isinstance(number, int) else UNNUMBERED


def require_same_protocol(client: int, server: int, server_role: str = "the server") -> None:
    """Raise EPROTONOSUPPORT if the numbers differ.

    The message includes the next step, because a refused peer of any release shows it as it is.
    """
    if client == server:
        return
    outdated = "the client" if client < server else server_role
    fact = f"{server_role} speaks volgraph protocol {server}, and the client {client}"
    raise refusal(errno.EPROTONOSUPPORT, f"{fact}: upgrade volgraph for {outdated}, and restart it")
