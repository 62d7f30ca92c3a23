"""The extended attributes in which a unify keeps what it knows. Their names bear the name of the unify."""

from __future__ import annotations


class OwnKeys:
    def __init__(self, unify: str) -> None:
        self.intent = f"trusted.volgraph.{unify}.intent"
        """In the namespace: a change that is under way (see intents.py)."""
        self.label = f"trusted.volgraph.{unify}.label"
        """On a file in the namespace: which disk has it (see labels.py)."""
        self.blames = f"trusted.volgraph.{unify}.blames."
        """On a file in the namespace, followed by a key of an afr: the file has marks there (see blame.py)."""
        self.debt = f"trusted.volgraph.{unify}.debt"
        """On a debt (see debts.py)."""
        self.disk_id = f"trusted.volgraph.disk.{unify}"
        """On the root of a child: its id (see known_disks.py)."""
        self.milestone = f"trusted.volgraph.disk-milestone.{unify}"
        """On the root of a child: the last milestone that it has passed (see milestones.py)."""
        self.probe = f"trusted.volgraph.disk-probe.{unify}"
        """On the root of a child, briefly: detects two children that lead to one directory (see known_disks.py)."""
        self.disk_list = f"trusted.volgraph.disks.{unify}"
        """On the root of the namespace, like all that follow: the list of the disks."""
        self.noted_milestones = f"trusted.volgraph.disks-milestones.{unify}"
        """The milestone of the namespace, and that of each disk."""
        self.lost = f"trusted.volgraph.disks-lost.{unify}"
        """There while `Members.may_have_lost` is true."""
        self.few = f"trusted.volgraph.disks-few.{unify}"
        """There while `Members.has_too_few_copies` is true."""
        self.doubles = f"trusted.volgraph.disks-doubles.{unify}"
        """There while `Members.may_have_doubles` is true."""
        self.of_namespace = (self.disk_list, self.lost, self.few, self.doubles, self.noted_milestones)
        """All that stand on the root of the namespace."""
        self.all = frozenset(
            (self.intent, self.label, self.debt, self.disk_id, self.milestone, self.probe, *self.of_namespace)
        )
        """Callers can neither see nor change these."""
