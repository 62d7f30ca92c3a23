"""Descriptions of the replication invariants, keyed by the ids used in reports, planted bugs and tests."""

from collections.abc import Iterable

MEANINGS = {
    "I01": "an acked change is in every later successful read, as long as a quorum of those that took it is whole",
    "I02": "reads are linearizable, block by block of each file: nothing old is read after a newer ack",
    "I03": "with strict-reads, once a read has seen a change that failed, all later reads see it",
    "I04": "success means that every phase had a quorum; no phase begins without a quorum in the one before",
    "I05": "some copy has all acked changes, and no unblamed copy blames it; no copy blames itself",
    "I06": "where copies differ a mark says so, where they do not none does, and the heal index lists all marks",
    "I07": "after the last fault and a heal, copies are equal in everything and no mark is left",
    "I08": "a heal spreads what was acked: a copy that is empty, stale or outvoted is never its source",
    "I11": "what was deleted, and acked so, does not come back",
    "I12": "copies that blame each other, or have different objects at one name, are EIO until a person decides",
    "I13": "one path has one gfid on all copies, one gfid is one object, and a directory has one parent",
    "I14": "after a crash a name is made, moved or linked completely or not at all",
    "I15": "every stack answers like a plain directory",
    "I16": "a tree of afrs is one afr to its caller, and up exactly when its quorums say so",
    "I17": "a file of a unify is on one child and in the namespace, a directory on all; kinds and gfids agree",
    "I18": "a child that is missing is an error, never ENOENT and never a short listing",
    "I21": "conflicting locks are never both held, and no lock outlives its owner's connection",
    "I22": "everything ends, within a bound of (virtual) time",
    "I23": "fds, locks and tasks that no client uses any more are given back",
    "I26": "no brick is special: if bricks change their names, the outcomes change them alike",
    "I27": "wrong clocks of bricks change nothing",
    "I28": "what was fsynced survives a loss of power, and marks never claim more than the disk has",
    "I29": "a version of a file can be read somewhere until it is removed or replaced, even if it was written by hand",
    "fence": "nothing is sent to a laggard before it has answered the earlier request",
}


def explained(ids: Iterable[str]) -> list[str]:
    """Return one explanatory line per id, to append to a report that mentions them."""
    return [f"{each} means: {MEANINGS[each]}" for each in sorted(set(ids))]
