"""A process that heals disk B from disk A, and gets SIGKILL after it has made CHANGES changes on B.

python -m tests.support.scenarios.killed_healer A B METADATA CHANGES
"""

import itertools
import os
import signal
import sys

import volgraph
from tests.support.rules import blame_mirror
from volgraph.testing.sweeps.injection import OK, Fate, FaultInjector, Moment
from volgraph.translators import Posix


def main(a: str, b: str, metadata: str, changes: str) -> None:
    ordinals = itertools.count()

    def kill_at_limit(moment: Moment) -> Fate:
        if moment.fop in ("mknod", "mkdir", "writev") and next(ordinals) >= int(changes):
            os.kill(os.getpid(), signal.SIGKILL)
        return OK

    source = Posix("a", directory=os.path.abspath(a), metadata=metadata)
    sink = FaultInjector("b", [Posix("disk", directory=os.path.abspath(b), metadata=metadata)], decide=kill_at_limit)
    with volgraph.open_sync(blame_mirror("mirror", [source, sink])) as vol:
        vol.heal(accept="b")


if __name__ == "__main__":
    main(*sys.argv[1:])
