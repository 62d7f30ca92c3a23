"""Fills disk B from disk A, and is killed with SIGKILL at one of the changes that it makes on B.

python -m tests.support.scenarios.killed_healer A B METADATA CHANGES
"""

from __future__ import annotations

import os
import signal
import sys
from typing import Any

import volgraph
from volgraph.graph import Translator
from volgraph.translators import Afr, Posix


class Deadly(Translator):
    """Kills the program instead of making one file, or one write, too many."""

    left = 0

    def relay(self, fop: Any, *args: Any, **kwargs: Any) -> Any:
        if fop.__name__ in ("mknod", "mkdir", "writev"):
            self.left -= 1
            if self.left < 0:
                os.kill(os.getpid(), signal.SIGKILL)
        return super().relay(fop, *args, **kwargs)


def main(a: str, b: str, metadata: str, changes: str) -> None:
    good = Posix("a", directory=os.path.abspath(a), metadata=metadata)
    filled = Deadly("b", [Posix("disk", directory=os.path.abspath(b), metadata=metadata)])
    filled.left = int(changes)
    with volgraph.open_sync(Afr("mirror", [good, filled])) as vol:
        vol.heal(accept="b")


if __name__ == "__main__":
    main(*sys.argv[1:])
