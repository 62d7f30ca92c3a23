"""The servers that one protocol/client may connect to: the entries of its option `remote-host`."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable

from volgraph.graph.lazy_attrs import define, frozen
from volgraph.graph.options import OptionType, address, integer

BRACKETED = re.compile(r"\[([^\[\]]+)\](?::(.*))?")


@frozen
class Endpoint:
    """A host and its port. Without a port, the client uses `remote-port` or asks the port map."""

    host: str
    port: int | None = None

    def __str__(self) -> str:
        if self.port is None:
            return self.host
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@define(eq=False)
class Candidate:
    """An endpoint, and the result of the last attempt to use it."""

    endpoint: Endpoint
    retry_at: float = -math.inf
    """The monotonic time before which it is not tried again."""
    failure: str = ""
    may_start: bool = False
    """No server listens there yet, or the volume there is not up yet."""


def parse_endpoints(text: str) -> list[Endpoint]:
    """Parse a comma-separated list of HOST, HOST:PORT, IPV6 or [IPV6]:PORT. Raise ValueError for a bad entry."""
    return [_parse_entry(entry.strip()) for entry in text.split(",")]


def _parse_entry(entry: str) -> Endpoint:
    address.read(entry)
    if bracketed := BRACKETED.fullmatch(entry):
        host, port = bracketed.groups()
    elif entry.count(":") == 1 and not entry.startswith("/"):  # a leading slash is the path of a unix socket
        host, port = entry.split(":")
    else:
        host, port = entry, None
    try:
        return Endpoint(address.read(host), None if port is None else integer(1, 65535).read(port))
    except ValueError:
        raise ValueError(f"'{entry}' is not HOST, HOST:PORT or [IPV6]:PORT with a port from 1 to 65535") from None


def _read(text: str) -> str:
    parse_endpoints(text)
    return ",".join(entry.strip() for entry in text.split(","))


def _join(entries: Iterable[object]) -> str:
    """Accept a sequence from Python. Any other object, such as an `IPv4Address` or a `Path`, is one entry."""
    return _read(",".join(map(str, entries)) if isinstance(entries, Iterable) else str(entries))


endpoints = OptionType("address", _read, _join)
"""The option type. The value stays one string, in the form that a spec has."""
