"""The options of afr, including per-file replica counts, and their validation against its children."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import ClassVar

import attrs

from volgraph.graph import Capability, Translator, children_first, option
from volgraph.graph import options as kinds
from volgraph.graph._attrs import frozen
from volgraph.graph.healing import RULE_FORMS
from volgraph.graph.registry import USE_GLUSTERFS
from volgraph.translators.common.cluster import fits, pattern_warning

from .changelog import NOBODY, Field, parse_key
from .quorum import Quorum, quorum_of, risks_of
from .reconcile.policy import Policy

# --- per-file replica counts ------------------------------------------------------------------------------------------
# The patterns of `option replicate *.pdf:3,*:2`.
#
# Every replica has every directory entry, but only the first N children hold a file's data, where N comes from the
# matching pattern. The others are the file's arbiters (`stand_ins`): they store an empty file with the right owner,
# mode and attributes. They vote and blame like any replica, and are never read.
#
# Each file's changelog records its arbiters, so the patterns are consulted only when a file is created or gets another
# name, and during a heal of all files.

ANY_CASE = "any case"
"""Tags rules that were applied case-insensitively. The files of a mirror without the tag are checked again."""


@frozen
class ReplicaCounts:
    rules: tuple[tuple[str, int], ...]
    """Pairs of file name pattern and replica count. The first match applies."""
    children: int
    everywhere: bool = attrs.field(init=False)
    """Whether every replica holds the data of every file."""

    @everywhere.default
    def _all_rules_want_all(self) -> bool:
        return all(number == self.children for _, number in self.rules)

    @classmethod
    def parse(cls, text: str, children: int) -> ReplicaCounts:
        """Parse the option value. Raise ValueError with a description of the problem if it is invalid."""
        rules = list[tuple[str, int]]()
        for rule in filter(None, map(str.strip, text.split(","))):
            pattern, _, number = rule.rpartition(":")
            if not pattern or not number.isdecimal():
                raise ValueError(f"'{rule}' is not a pattern with a number of copies")
            if not 1 <= int(number) <= children:
                raise ValueError(f"'{rule}' asks for {int(number)} copies, and there are {children} children")
            rules.append((pattern, int(number)))
        return cls(tuple(rules), children)

    @property
    def numbers(self) -> frozenset[int]:
        """The replica counts that a file can have."""
        return frozenset((self.children, *(number for _, number in self.rules)))

    def noted(self, copies: Sequence[str]) -> bytes:
        """Return the value stored on each root once all files conform. Empty if every replica holds every file."""
        rules = ",".join(f"{pattern}:{number}" for pattern, number in self.rules)
        return b"" if self.everywhere else os.fsencode("\0".join([ANY_CASE, rules, *copies]))

    def of(self, name: bytes) -> int:
        """Return how many replicas should hold the data of a file with this name; all if no pattern matches."""
        return next((number for pattern, number in self.rules if fits(name, pattern)), self.children)

    def stand_ins(self, name: bytes, up: Collection[int]) -> frozenset[int]:
        """Return the arbiters for a new file.

        The choice normally ignores which replicas are online, since an offline one is healed when it returns. But if
        all intended data replicas are offline, the file could not be written. It then gets no arbiters until the next
        heal of all files.
        """
        number = self.of(name)
        return frozenset(range(number, self.children)) if any(child < number for child in up) else NOBODY


# --- options ----------------------------------------------------------------------------------------------------------

SERVER_EACH = "give each copy a server of its own, or another volume of this one"


@attrs.define(eq=False, repr=False, slots=False)  # with slots, a `cached_property` slows down all attributes
class AfrSettings(Translator):
    """The options of `Afr`."""

    quorum_type: str = option(
        kinds.one_of("none", "fixed", "auto"),
        default="",
        help="how many children must take part. none: one; fixed: `quorum-count`; auto: more than half, or half with"
        " the first child. Unless given, it is auto for more than two children, else none",
    )
    quorum_count: int = option(
        kinds.integer(low=1), default=1, help="with quorum-type fixed: how many children must take part"
    )
    read_subvolume: str = option(kinds.text, default="", help="read from this child if its copy is good")
    choose_local: bool = option(kinds.boolean, default=True, help="prefer to read from a child on this host")
    read_hash_mode: int = option(
        kinds.integer(low=0, high=3),
        default=1,
        help="how reads are spread over good copies. 0: all from the first; 1: by the file's gfid; 2: by gfid and"
        " client; 3: from the one with the fewest reads under way",
    )
    strict_reads: bool = option(
        kinds.boolean,
        default=False,
        help="ask all children before each read, and answer only if a quorum has the same good copy. So no later read"
        " gives anything older",
    )
    eager_lock: bool = option(
        kinds.boolean,
        default=True,
        help="keep a file locked after a write. The next write then costs one round to the children",
    )
    eager_entry_lock: str = option(
        kinds.one_of("auto", "on", "off"),
        default="auto",
        help="keep a directory locked after a change of its names. The next change then costs one round to the"
        " children. If other clients change names there, too, only single names are locked for a while. auto: on unless"
        " a child is on a server of GlusterFS. If a brick there went down while the directory was kept locked, a healer"
        " of GlusterFS would bring removed names back",
    )
    post_op_delay: float = option(
        kinds.duration(low=0),
        default=1.0,
        key="post-op-delay-secs",
        help="how long a file or directory is kept locked for the next change; it may be twice as long. flush, fsync"
        " and changes by other clients end it at once",
    )
    optimistic_change_log: bool = option(
        kinds.boolean,
        default=False,
        help="while all copies are good, change names and attributes without marking the copies first. That saves two"
        " rounds to the children. But if a client dies during a change, copies may differ without any mark",
    )
    ensure_durability: bool = option(
        kinds.boolean, default=True, help="fsync what was overwritten before the marks of the change are cleared"
    )
    laggard_timeout: float = option(
        kinds.duration(low=0),
        default=0.0,
        help="how long callers wait for a child after a quorum has answered; 0: for ever. Then the child is blamed for"
        " what it missed, and gets nothing new until it has answered everything, or its connection is cut. Set it for"
        " all clients of a volume, and set a longer time for an afr above another one",
    )
    self_heal_daemon: bool = option(
        kinds.boolean, default=True, help="heal in the background, as soon as a child comes back"
    )
    pending_names: tuple[str, ...] = option(
        kinds.words(),
        default=(),
        key="afr-pending-xattr",
        help="the names of the children in the keys of the changelog, one for each child. Unless given: their names in"
        " the spec",
    )
    dirty_key: str = option(
        kinds.text,
        default="",
        key="afr-dirty-xattr",
        help="the key that marks changes in progress. Unless given, it is trusted.afr.dirty; above another afr it is"
        " trusted.afr.NAME.dirty, with the name of this one",
    )
    favorite_child_policy: str = option(
        kinds.text,
        default="",
        help="which version wins if copies differ and none is known to be right: `source=CHILD`, `newest`, `largest` or"
        " `majority`. The other versions are kept under other names. Unless given, a person decides each time",
    )
    known_children: bool = option(
        kinds.boolean,
        default=True,
        help="check each child by an id on its root, and keep out new, wrong and restored disks until a person accepts"
        " them",
    )
    replicate: str = option(
        kinds.text,
        default="",
        help="how many copies of a file hold its bytes, by its name: `*.pdf:3,*:2`. The first pattern that fits counts,"
        " in capital letters or small ones. If none fits, every child has a copy. The first children hold the bytes."
        " The others have every name and vote, and never give data",
    )

    arbiter_count: int = option(
        kinds.integer(low=0, high=1),
        default=0,
        help="1: the last child is an arbiter of GlusterFS, in a volume that its servers look after. It has every name,"
        " but no bytes of any file: it votes, and never gives data. In a mirror of your own `replicate` does the same",
    )
    thin_arbiter: str = option(
        kinds.text, default="", help="must not be given: a child that has only the names of what was missed"
    )

    children_allowed: ClassVar[tuple[int, int | None]] = (1, None)
    exclusive: ClassVar[bool] = True
    needs: ClassVar[frozenset[Capability]] = frozenset(
        (Capability.PARTIAL_WRITES, Capability.XATTRS, Capability.XATTROP, Capability.LOCKS)
    )
    ignored_options: ClassVar[frozenset[str]] = frozenset(
        (
            *(f"{what}-{about}" for what in ("data", "metadata", "entry") for about in ("self-heal", "change-log")),
            *("background-self-heal-count", "heal-wait-queue-length", "data-self-heal-algorithm", "self-heal", "debug"),
            *("data-self-heal-window-size", "quorum-reads", "lock-node", "pre-op-compat", "full-lock"),
            *("locking-scheme", "granular-entry-heal", "consistent-metadata", "iam-self-heal-daemon", "node-uuid"),
            *("iam-nfs-daemon", "heal-timeout", "shd-max-threads", "shd-wait-qlength", "use-anonymous-inode"),
            *("volume-id", "strict-readdir", "*-lock-server-count", "halo-*"),
            *("use-compound-fops", "self-heal-readdir-size", "read-subvolume-index"),
        )
    )

    def problems(self) -> Sequence[tuple[str | None, str, str]]:
        """Return (option, problem, hint) for each option that does not fit the children."""
        found: list[tuple[str | None, str, str]] = []
        count, names = len(self.children), [child.name for child in self.children]
        if self.quorum_type == "fixed" and self.quorum_count > count:
            found.append(
                ("quorum-count", f"a quorum of {self.quorum_count} needs more than {count} children", f"1 to {count}")
            )
        if self.pending_names and len(self.pending_names) != count:
            found.append(("afr-pending-xattr", f"needs {count} names, one per child", f"write {','.join(names)}"))
        if self.read_subvolume and self.read_subvolume not in names:
            found.append(("read-subvolume", f"'{self.read_subvolume}' is no child", f"one of {', '.join(names)}"))
        try:
            Policy.parse(self.favorite_child_policy, names)
        except OSError:
            found.append(
                ("favorite-child-policy", f"'{self.favorite_child_policy}' decides nothing", f"write {RULE_FORMS}")
            )
        found += self._arbiter_problems()
        found += [
            (None, f"{one} and {other} are one copy: {export}", SERVER_EACH) for one, other, export in self._twins()
        ]
        if self.thin_arbiter:
            found.append(("thin-arbiter", f"'{self.thin_arbiter}' is a thin arbiter: not supported", USE_GLUSTERFS))
        return found

    def _arbiter_problems(self) -> Iterator[tuple[str | None, str, str]]:
        """Yield the problems with the arbiter options, `arbiter-count` and `replicate`."""
        count = len(self.children)
        foreign = bool(self.pending_names) or not self.known_children
        if self.arbiter_count and count < 3:
            yield "arbiter-count", f"an arbiter needs two other children, and there are {count} in all", "write 0"
        elif self.arbiter_count and not foreign:
            yield (
                "arbiter-count",
                f"only GlusterFS makes '{self.children[-1].name}' an arbiter: after a change of the order of these"
                " children, empty files would be read",
                f"in its place set replicate to *:{count - 1}",
            )
        try:
            wanted = ReplicaCounts.parse(self.replicate, count)
        except ValueError as error:
            yield "replicate", str(error), f"write *.pdf:{count},*:{max(1, count - 1)}, or leave it out"
            return
        if wanted.everywhere:
            return
        if self.arbiter_count:
            yield "replicate", "the last child is an arbiter, and holds no bytes anyway", f"*:{count}"
        elif foreign:
            yield (
                "replicate",
                "a healer of GlusterFS looks after this volume, and would fill every copy",
                f"*:{count}",
            )

    @cached_property
    def wanted_copies(self) -> ReplicaCounts:
        return ReplicaCounts.parse(self.replicate, len(self.children))

    def _twins(self) -> Iterator[tuple[str, str, str]]:
        """Yield the pairs of clients below different children that connect to the same volume of one server."""
        seen: dict[tuple[str, str], tuple[Translator, Translator]] = {}
        for child in self.children:
            for node in children_first(child):
                if (export := node.served_volume) is not None:
                    other, client = seen.setdefault(export, (child, node))
                    if other is not child and client is not node:
                        yield client.name, node.name, f"both reach {export[1]} of {export[0]}"

    def warnings(self) -> Sequence[str]:
        if len(self.children) == 1:
            return ["nothing is mirrored, as it has one copy only: name a second volume in its line subvolumes"]
        # All processes on a host see the same local disks, so only remote replicas can be partitioned.
        found = risks_of(self.asked_quorum) if any(node.remote for node in children_first(self)) else []
        for name in self.pending_names or [child.name for child in self.children]:
            if parse_key(Field.PENDING.key(name)) != (name, Field.PENDING):
                found.append(f"the replica name '{name}' ends like a key of afr: choose another name for a new mirror")
        with suppress(ValueError):  # `problems` reports an invalid option
            found += filter(None, (pattern_warning(pattern) for pattern, _ in self.wanted_copies.rules))
            if self.wanted_copies.of(b"") == 1:  # the empty name matches only `*`
                found.append("most files have one copy only, and are lost with its disk: option replicate says so")
        return found

    @property
    def asked_quorum(self) -> Quorum:
        """The quorum that the options specify."""
        return quorum_of(self.quorum_type, self.quorum_count, len(self.children))
