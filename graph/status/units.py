"""Remedies that name the systemd units of a deployment's servers.

A client cannot know how a server is run, so its remedies are commands on the server's own spec. A deployment lists its
units in a file beside the clients' spec, one `HOST UNIT` per line. Readers skip any other line.
"""

import os
import re

from .problems import Remedy

UNITS_FILE = "server-units"
_LINE = re.compile(r"^(\S+) (volgraph-[\w.-]+)$", re.ASCII | re.MULTILINE)
_SYSTEMCTL: dict[tuple[str, ...], tuple[str, str]] = {
    ("volgraph", "serve", "SPEC"): ("to start the server (if it hangs, use restart)", "start"),
    ("volgraph", "status", "SPEC"): ("to see why the served volume is down", "status"),
}
"""The purpose and the verb that replace each command on a server's own spec."""


def with_units(remedy: Remedy, spec: str) -> Remedy:
    """Return the equivalent of a remedy for a server of the deployment that `spec` belongs to, or else the remedy."""
    if not remedy.host or remedy.argv not in _SYSTEMCTL or not (units := _units_on(remedy.host, spec)):
        return remedy
    purpose, verb = _SYSTEMCTL[remedy.argv]
    return Remedy(purpose, ("systemctl", verb, *units), remedy.host, remedy.urgent)


def _units_on(host: str, spec: str) -> list[str]:
    try:
        path = os.path.join(os.path.dirname(os.path.realpath(spec)), UNITS_FILE)
        if not os.path.isfile(spec) or not os.path.isfile(path):
            return []
        with open(path, encoding="ascii") as file:
            return [unit for its_host, unit in _LINE.findall(file.read()) if its_host == host.strip("[]")]
    except OSError, ValueError:  # the general remedy still holds
        return []
