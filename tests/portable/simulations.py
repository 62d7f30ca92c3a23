"""Run the kit's simulations, and print as JSON what must be equal on every system. The argument is `examples`."""

import json
import sys
from functools import partial

import attrs

from volgraph import testing
from volgraph.testing.simulation import consistency
from volgraph.translators import Afr

RULES = {"blame": partial(Afr, strict_writes=False), "recommended": Afr.recommended}
BRICK = "volume {0}\n type storage/posix\n option directory /srv/{0}\nend-volume\n"
MIRROR = "".join(map(BRICK.format, "ab")) + "volume mirror\n type cluster/afr\n subvolumes a b\nend-volume\n"
STALE_READ = "0 one put x; 1 one loses b; 2 one put x; 3 two loses a; 5 two get x"


def scenes(examples, build):
    """Return each scene of a search: its calls with their exact times, and a hash of every task step and packet."""
    played = []

    def recorded(*args):
        finished = testing.run(*args)
        scene, _ = finished.value
        played.append({"calls": [*map(attrs.asdict, scene.done)], "disks": scene.disks, "trace": finished.trace})
        return finished

    consistency.run = recorded
    try:
        mirror = partial(build, "mirror")
        stats = testing.check_consistency(mirror, copies=3, host_faults="all", examples=examples, seed=2)
    finally:
        consistency.run = testing.run
    return {"scenes": played, "met": stats.met, "errors": stats.errors}


def failure():
    try:
        testing.check_consistency(partial(RULES["blame"], "mirror", quorum_type="none"), copies=2, replay=STALE_READ)
    except testing.CheckFailed as error:
        return str(error)


def results(examples):
    rehearsal = testing.rehearse(MIRROR, situations=["in-turn"], seconds=0, remedies=False)
    return {
        **{name: scenes(examples, build) for name, build in RULES.items()},
        "failure": failure(),
        "rehearsal": rehearsal.to_json(),
    }


if __name__ == "__main__":
    print(json.dumps(results(int(sys.argv[1])), indent=1))
