"""Hints for brick files that an unprivileged user cannot heal because another user, such as root, owns them."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

from volgraph.graph import Graph
from volgraph.graph.peers import name_of_user
from volgraph.volspec.errors import printable

from ..overlaps import bricks_of
from ..shell_words import quoted

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import HealReport

REFUSED = (os.strerror(errno.EPERM), os.strerror(errno.EACCES))


def strange_owners(graph: Graph, report: HealReport) -> Iterator[str]:
    """For each local brick with such failures, yield the files' owner and the `chown` command that fixes them."""
    paths = [item.path for item in report.failed if item.path and item.reason.rstrip(")").endswith(REFUSED)]
    if not paths or not os.geteuid():
        return
    for brick, directory in bricks_of(graph).items():
        found = dict[str, int]()
        for path in paths:
            place = directory + os.fsdecode(path)
            with suppress(OSError):
                found[place] = os.lstat(place).st_uid
        strange = [place for place, uid in found.items() if uid != os.geteuid()]
        if strange:
            what = strange[0] if len(strange) == 1 else f"{strange[0]} and {len(strange) - 1:,} more"
            where = strange[0] if len(strange) == 1 else directory
            command = f"sudo chown -hR {os.geteuid()}:{os.getegid()} {quoted(where)}"
            owner = name_of_user(found[strange[0]])
            yield f"{printable(f'{brick}: {what} belongs to {owner}')}: {command}; then heal again"
