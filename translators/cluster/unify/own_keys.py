"""The internal xattr keys of a unify. Each contains the name of the unify."""

from __future__ import annotations


class OwnKeys:
    def __init__(self, unify: str) -> None:
        self.intent = f"trusted.volgraph.{unify}.intent"
        """On a namespace entry: the operation in progress (see `Intent`)."""
        self.label = f"trusted.volgraph.{unify}.label"
        """On a file's namespace entry: its disk, size and mtime (see `Label`)."""
        self.blames = f"trusted.volgraph.{unify}.blames."
        """On a file's namespace entry, as a prefix to an afr key: the file has pending counters under that key."""
        self.debt = f"trusted.volgraph.{unify}.debt"
        """On a backlog entry (see `Debt`)."""
        self.disk_id = f"trusted.volgraph.disk.{unify}"
        """On the root of a child: its disk id."""
        self.milestone = f"trusted.volgraph.disk-milestone.{unify}"
        """On the root of a child: its generation number."""
        self.probe = f"trusted.volgraph.disk-probe.{unify}"
        """On the root of a child, briefly: detects two children that are the same directory."""
        self.disk_list = f"trusted.volgraph.disks.{unify}"
        """On the root of the namespace, like all following keys: the disk list."""
        self.noted_milestones = f"trusted.volgraph.disks-milestones.{unify}"
        """The generation number of the namespace, and that of each disk."""
        self.lost = f"trusted.volgraph.disks-lost.{unify}"
        """Present while `Members.may_have_lost` is true."""
        self.few = f"trusted.volgraph.disks-few.{unify}"
        """Present while `Members.has_too_few_copies` is true."""
        self.doubles = f"trusted.volgraph.disks-doubles.{unify}"
        """Present while `Members.may_have_doubles` is true."""
        self.of_namespace = (self.disk_list, self.lost, self.few, self.doubles, self.noted_milestones)
        """All keys on the root of the namespace."""
        self.all = frozenset(
            (self.intent, self.label, self.debt, self.disk_id, self.milestone, self.probe, *self.of_namespace)
        )
        """The keys that callers can neither read nor change."""
