"""Mutation tests for replication: plant one bug at a time, and check that it is detected.

    python -m tests.proofs.mutants

Each mutant breaks one function, mostly of cluster/afr, and names the detector that must kill it. The correct code
passes the same detectors. Ids with F are historical bugs, mostly of GlusterFS, and the others are volgraph's own.
The mutants of storage/posix are in `tests.proofs.power_loss.mutants`. The invariants that a search reports are
defined in `volgraph.testing.sweeps.invariants`.

One historical bug cannot be planted. F25 (a policy decides a split-brain by size, and sizes are equal): no policy
applies by default, so a split-brain waits for the operator.
"""

import time

import attrs

from tests.proofs.mutants.arbiters import ARBITERS
from tests.proofs.mutants.batches import BATCHES
from tests.proofs.mutants.bricks_and_protocol import BRICKS_AND_PROTOCOL
from tests.proofs.mutants.client_crashes import CLIENT_CRASHES
from tests.proofs.mutants.clocks_and_databases import CLOCKS_AND_DATABASES
from tests.proofs.mutants.detectors import Mutant, majority, mirror
from tests.proofs.mutants.durability import DURABILITY
from tests.proofs.mutants.edits import EDITS
from tests.proofs.mutants.fencing import FENCING
from tests.proofs.mutants.heals import HEALS
from tests.proofs.mutants.locks import LOCKS
from tests.proofs.mutants.marks import MARKS
from tests.proofs.mutants.name_slices import NAME_SLICES
from tests.proofs.mutants.offsite import OFFSITE
from tests.proofs.mutants.out_of_band import OUT_OF_BAND_CHANGES
from tests.proofs.mutants.pairs import PAIRS
from tests.proofs.mutants.put import PUT
from tests.proofs.mutants.reads import READS
from tests.proofs.mutants.relays import RELAYS
from tests.proofs.mutants.resizing import RESIZING
from tests.proofs.mutants.series import SERIES
from tests.proofs.mutants.several_clients import SEVERAL_CLIENTS
from tests.proofs.mutants.slices import SLICES
from tests.proofs.mutants.steady import STEADY
from tests.proofs.mutants.strict import STRICT
from tests.proofs.mutants.strict_reads import STRICT_READS
from tests.proofs.mutants.suspects import SUSPECTS
from tests.proofs.mutants.transactions import TRANSACTIONS
from tests.proofs.mutants.trash import TRASH
from tests.proofs.mutants.trees import TREES
from tests.proofs.mutants.unreadable_blocks import UNREADABLE_BLOCKS
from tests.proofs.mutants.unstorable import UNSTORABLE_ENTRIES
from tests.support.closing import unchecked_closes

__all__ = ["MUTANTS", "Mutant", "Outcome", "majority", "mirror", "run_mutant"]

MUTANTS = tuple(
    sorted(
        (
            *TRANSACTIONS,
            *DURABILITY,
            *CLIENT_CRASHES,
            *CLOCKS_AND_DATABASES,
            *HEALS,
            *FENCING,
            *SUSPECTS,
            *READS,
            *LOCKS,
            *MARKS,
            *BRICKS_AND_PROTOCOL,
            *OUT_OF_BAND_CHANGES,
            *EDITS,
            *OFFSITE,
            *SEVERAL_CLIENTS,
            *ARBITERS,
            *BATCHES,
            *PAIRS,
            *PUT,
            *RELAYS,
            *RESIZING,
            *SERIES,
            *SLICES,
            *NAME_SLICES,
            *STEADY,
            *STRICT,
            *STRICT_READS,
            *TRASH,
            *TREES,
            *UNREADABLE_BLOCKS,
            *UNSTORABLE_ENTRIES,
        ),
        key=lambda mutant: mutant.id,
    )
)


@attrs.frozen
class Outcome:
    mutant: Mutant
    violation: str
    seconds: float

    @property
    def killed(self) -> bool:
        return bool(self.violation)

    def __str__(self) -> str:
        verdict = (
            f"killed in {self.seconds:.2f} s by {self.violation}" if self.killed else f"SURVIVED {self.seconds:.2f} s"
        )
        return f"{self.mutant.id}: {self.mutant.description}\n    {verdict}"


def run_mutant(mutant: Mutant) -> Outcome:
    """Plant the bug and run its detector."""
    started = time.perf_counter()
    with mutant.plant():
        violation = mutant.detect()
    return Outcome(mutant, violation, time.perf_counter() - started)


def main() -> None:
    started = time.perf_counter()
    with unchecked_closes():
        outcomes = [run_mutant(mutant) for mutant in MUTANTS]
    for each in outcomes:
        print(each)
    killed = sum(each.killed for each in outcomes)
    print(f"{killed} of {len(outcomes)} killed in {time.perf_counter() - started:.1f} s")
    raise SystemExit(killed != len(outcomes))


if __name__ == "__main__":
    main()
