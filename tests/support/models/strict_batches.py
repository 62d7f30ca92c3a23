"""The model of one object, with a healer that takes it in a batch (rules 57 to 59), and wrong versions of that.

The files of a batch share only their syncs and their fate, so one file stands for all. A sync of another file's replica
only makes more durable. To search: `python -m tests.support.models.strict_batches ARGUMENTS`.
"""

import argparse
import gc
import sys
from contextlib import contextmanager, nullcontext
from pathlib import Path
from unittest import mock

import attrs

from tests.support.models.strict_object import REPLICAS, SPOILED_MAJORITY, Disk, Model
from tests.support.models.strict_object_search import Clause, exhaust, two_terms, walk
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.rules import Action, Record, TermStep, plan_batch

COUNTEREXAMPLES = Path(__file__).with_name("strict_batches_counterexamples.txt")
"""A line `clause: schedule` for each clause, which CI replays. The option --record rewrites the file."""
UNSYNCED = {f"{action.name.lower()}.": action for action in (Action.RESERVE, Action.FLAG, Action.STAMP)}
"""The requests that store a record without a sync."""
BATCH = "batch"
"""The last round of a batch. It has no recipients, and marks the earlier ones as those of a batch."""


@attrs.frozen
class BatchModel(Model):
    quiet: bool = True

    def writer_steps(self, state, who, any_order=False):
        yield from super().writer_steps(state, who, any_order)
        if state.writers[who].phase == "inspecting":
            yield from self.begin_batch(state, who)

    def begin_batch(self, state, who):
        """The comparison reads every copy, so all must still be locked."""
        writer = state.writers[who]
        copies = writer.members()
        if not rules.may_batch(copies, self.quorum) or not all(writer.links[at].locked for at in copies):
            return
        unflagged = rules.unflagged(copies, self.quorum)
        for source in sorted(rules.current(copies) or rules.sources(copies)):
            value = state.disks[source].data
            sinks = frozenset(at for at in copies if copies[at].record.partial or state.disks[at].data != value)
            if rules.may_overwrite_together(sinks, unflagged):
                healer = writer.with_links(unflagged, unflagged=True)._replace(value=value, quiet=bool(unflagged))
                for stamp, rounds in self.plans(state, copies, sinks, unflagged):
                    yield (
                        f"batches from {REPLICAS[source]}",
                        self.send(state, who, healer._replace(stamp=stamp), rounds),
                    )

    def plans(self, state, copies, sinks, unflagged):
        rounds = [] if self.without == "batch-dirty" else [("pre-op", copies.keys() - unflagged)]
        for number, stage in enumerate(rules.plan_batch(copies, sinks, unflagged), 1):
            for action, replicas in stage:
                names = ("half-overwrite", "overwrite") if action is Action.OVERWRITE else (f"{action.name.lower()}.",)
                rounds += [(name, replicas) for name in names]
            if self.without != f"batch-sync-{number}":
                rounds.append(("syncfs", frozenset().union(*[step.replicas for step in stage])))
        rounds = [*[each for each in rounds if each[1]], (BATCH, ())]
        lowest = rules.next_term(copies)
        stamps = [Record(term, term, len(copies)) for term in range(lowest, max(lowest, max(state.terms()) + 1) + 1)]
        if self.without.startswith("batch-term") and unflagged:
            record = copies[min(unflagged)].record
            if record.holders in (0, self.replicas) or self.without == "batch-term-holders":
                stamps = [record]
        return [((stamp,), rounds) for stamp in stamps]

    def execute(self, disk, request, writer, link):
        if request == "syncfs":
            yield Disk(disk.copy, disk.data, late=disk.late)
        elif request in UNSYNCED:
            copy = disk.copy._replace(record=rules.record_after(UNSYNCED[request], link.seen.record, *writer.stamp))
            old_records = (*disk.old_records[:1], disk.copy.record) if self.power else ()
            is_unverified = copy.unverified and request != "stamp."
            yield disk._replace(copy=copy._replace(unverified=is_unverified), old_records=old_records)
        else:
            yield from super().execute(disk, request, writer, link)

    def after_reply(self, link, request, writer):
        return super().after_reply(link, request.rstrip("."), writer)

    def deliver(self, state, who, at):
        """After any failure, a batch unlocks the file without a post-op. Its flags must not spoil a majority either."""
        writer = state.writers[who]
        for label, after in super().deliver(state, who, at):
            has_failed = label != f"{writer.rounds[0]} {REPLICAS[at]}"
            if writer.rounds[0] == "flag." and self.spoils_majority(state, after, writer):
                after = after._replace(error=SPOILED_MAJORITY)
            yield label, after.with_writer(who, self.idle) if BATCH in writer.rounds and has_failed else after

    def finish(self, state, who, writer, request):
        """A batch does nothing else under its lock."""
        if request != BATCH:
            return super().finish(state, who, writer, request)
        (opened,) = super().finish(state, who, writer, request)
        return [opened if opened.error else self.release(opened, who, opened.writers[who], "post-op")]

    def heal_blocks_reads(self, state):
        """A wrong version must show worse than a read that waits."""
        return not self.without and super().heal_blocks_reads(state)


# --- wrong versions ---------------------------------------------------------------------------------------------------


def stamp_together(replicas, sinks, unflagged):
    first, (overwrite, _), _ = plan_batch(replicas, sinks, unflagged)
    return [first, [overwrite], [TermStep(Action.STAMP, frozenset(replicas))]]


def without_steps(*actions):
    return lambda *args: [[step for step in stage if step.action not in actions] for stage in plan_batch(*args)]


def fill_in_present_term(replicas, sinks, unflagged):
    """Leave the current copies alone."""
    if not unflagged:
        return plan_batch(replicas, sinks, unflagged)
    return [
        [TermStep(Action.FLAG, sinks)],
        [TermStep(Action.OVERWRITE, sinks)],
        plan_batch(replicas, sinks, unflagged)[-1],
    ]


PLAIN, POWER = BatchModel(), BatchModel(power=True)

CLAUSES = {
    "batch-term": Clause(
        "a batch begins a new term, even if all replicas hold the present one",
        BatchModel(reader=True),
        two_terms,
        plan_batch=fill_in_present_term,
    ),
    "batch-term-holders": Clause("so it does if a sink is no holder", PLAIN, plan_batch=fill_in_present_term),
    "batch-current-first": Clause("the current copies are stamped first", PLAIN, None, plan_batch=stamp_together),
    "batch-reserve": Clause("a majority stores the ballot first", PLAIN, plan_batch=without_steps(Action.RESERVE)),
    "batch-flag": Clause(
        "a sink is flagged before it is overwritten", POWER, two_terms, plan_batch=without_steps(Action.FLAG)
    ),
    "batch-settled": Clause(
        "sinks are overwritten only beside a current majority", PLAIN, may_overwrite_together=lambda *_: True
    ),
    "batch-dirty": Clause("the other copies are dirty until their stamps are durable", POWER, two_terms),
    "batch-sync-1": Clause("the ballots and flags are synced", POWER, two_terms),
    "batch-sync-2": Clause("the data and the first stamps are synced", POWER, two_terms),
    "batch-sync-3": Clause("the last stamps are synced", POWER, two_terms),
}


@contextmanager
def without(name, model):
    substitutes = CLAUSES[name].substitutes
    with mock.patch.multiple(rules, **substitutes) if substitutes else nullcontext():
        yield attrs.evolve(model, without=name)


def counterexample(name):
    clause = CLAUSES[name]
    with without(name, clause.model) as model:
        return exhaust(model, clause.allows)


def recorded_schedules():
    lines = (line.partition(": ") for line in COUNTEREXAMPLES.read_text().splitlines())
    return {name: schedule.split("; ") for name, _, schedule in lines}


def main():
    parser = argparse.ArgumentParser("python -m tests.support.models.strict_batches", description=__doc__)
    parser.add_argument("--replicas", type=int, choices=(3, 5), default=3)
    parser.add_argument("--writers", type=int, choices=range(1, 4), default=1)
    for option in "reader", "power", "replace", "fence":
        parser.add_argument(f"--{option}", action="store_true", help="as in the model of one object")
    parser.add_argument("--two-terms", action="store_true", help="lose no request, and have at most two terms in use")
    parser.add_argument("--walks", type=int, help="take random walks, in any interleaving")
    parser.add_argument("--without", nargs="*", choices=CLAUSES, metavar="CLAUSE", help="print counterexamples")
    parser.add_argument("--record", action="store_true", help=f"search for all, and rewrite {COUNTEREXAMPLES.name}")
    options = vars(parser.parse_args())
    if options.pop("record"):
        COUNTEREXAMPLES.write_text("".join(f"{name}: {'; '.join(counterexample(name).schedule)}\n" for name in CLAUSES))
        return False
    names, walks, allows = options.pop("without"), options.pop("walks"), two_terms if options.pop("two_terms") else None
    if names is not None:
        results = {name: counterexample(name) for name in names or CLAUSES}
        print(*[f"without {name} ({CLAUSES[name].text})\n  {result}" for name, result in results.items()], sep="\n")
        return not all(result.violation for result in results.values())
    if not walks:
        gc.disable()  # states have no cycles
    model = BatchModel(**options, interleave=bool(walks))
    print(result := walk(model, walks, seed=1) if walks else exhaust(model, allows))
    return bool(result.violation)


if __name__ == "__main__":
    sys.exit(main())
