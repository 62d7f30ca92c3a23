"""Historic bugs (and some of our own devising, L1 and on), planted one at a time: the tests are worth what they kill.

    python -m tests.proofs.mutants

Each mutant breaks one function, mostly of cluster/afr, in the way a real replication system once had it, and names the
hunt that must kill it. Unbroken code passes the same hunts. F01 and on number bugs that GlusterFS, mostly, once had and
mended; those of storage/posix are in `tests.proofs.power_loss.mutants`. The invariants that a search reports are
defined in `volgraph.testing.sweeps.invariants`.

One of the historic bugs cannot be planted. F25 (a policy decides a split-brain by size, and sizes are equal): no policy
decides here, a split-brain waits for a person.
"""

from __future__ import annotations

import time

import attrs

from tests.proofs.mutants.below import BELOW
from tests.proofs.mutants.by_hand import BY_HAND_MUTANTS
from tests.proofs.mutants.changes import CHANGES
from tests.proofs.mutants.edits import EDITS
from tests.proofs.mutants.half_made import HALF_MADE
from tests.proofs.mutants.healing import HEALING
from tests.proofs.mutants.hunts import Mutant, majority, mirror
from tests.proofs.mutants.keeping import KEEPING
from tests.proofs.mutants.laggards import LAGGARDS
from tests.proofs.mutants.locks import LOCKS
from tests.proofs.mutants.power import POWER
from tests.proofs.mutants.reading import READING
from tests.proofs.mutants.several_clients import SEVERAL_CLIENTS
from tests.proofs.mutants.stand_ins import STAND_INS
from tests.proofs.mutants.strict import STRICT
from tests.proofs.mutants.trees import TREES

__all__ = ["MUTANTS", "Hunted", "Mutant", "hunt", "majority", "mirror"]

MUTANTS = tuple(
    sorted(
        (
            *CHANGES,
            *KEEPING,
            *HALF_MADE,
            *HEALING,
            *LAGGARDS,
            *POWER,
            *READING,
            *LOCKS,
            *BELOW,
            *BY_HAND_MUTANTS,
            *EDITS,
            *SEVERAL_CLIENTS,
            *STAND_INS,
            *STRICT,
            *TREES,
        ),
        key=lambda mutant: mutant.id,
    )
)


@attrs.frozen
class Hunted:
    mutant: Mutant
    found: str
    seconds: float

    @property
    def killed(self) -> bool:
        return bool(self.found)

    def __str__(self) -> str:
        how = f"killed in {self.seconds:.2f} s by {self.found}" if self.killed else f"SURVIVED {self.seconds:.2f} s"
        return f"{self.mutant.id}: {self.mutant.broken}\n    {how}"


def hunt(mutant: Mutant) -> Hunted:
    """Plant it, and see whether it is found."""
    started = time.perf_counter()
    with mutant.plant():
        found = mutant.hunt()
    return Hunted(mutant, found, time.perf_counter() - started)


def main() -> None:
    started = time.perf_counter()
    hunted = [hunt(mutant) for mutant in MUTANTS]
    for each in hunted:
        print(each)
    killed = sum(each.killed for each in hunted)
    print(f"{killed} of {len(hunted)} killed in {time.perf_counter() - started:.1f} s")
    raise SystemExit(killed != len(hunted))


if __name__ == "__main__":
    main()
