"""features/locks: lock options for a brick. The bricks keep the lock table themselves."""

from typing import ClassVar

import attrs

from volgraph.graph import Translator, children_first, option
from volgraph.graph import options as kinds
from volgraph.graph.options import Converted

from ..storage.base import Leaf


def _has_local_brick(locks: Locks) -> bool:
    return any(isinstance(node, Leaf) for node in children_first(locks))


@attrs.define(eq=False)
class Locks(Translator):
    """Forward every fop unchanged: storage/posix and storage/memory implement lk, inodelk and entrylk themselves.

        volume locks
          type features/locks
          option notify-contention-delay 2
          subvolumes brick
        end-volume

    The type is accepted so that a stock volfile loads unchanged, and its options apply to the bricks below. Locks work
    without it. The node adds no overhead.
    """

    notify_contention: bool = option(
        kinds.boolean,
        default=True,
        help="notify the holder of an inode or entry lock when another client is waiting",
        no_effect=kinds.unless("a local brick is below", _has_local_brick),
    )
    notify_contention_delay: Converted[float] = option(
        kinds.duration(0, 60),
        default=5.0,
        help="the minimum interval between notifications for one lock",
        no_effect=kinds.unless(
            "notify-contention is on and a local brick is below",
            lambda locks: locks.notify_contention and _has_local_brick(locks),
        ),
    )

    ignored_options: ClassVar[frozenset[str]] = frozenset(
        (
            "enforce-mandatory-lock",
            "mandatory",
            "mandatory-locking",
            "mandatory-locks",
            "monkey-unlocking",
            "revocation-clear-all",
            "revocation-max-blocked",
            "revocation-secs",
            "trace",
        )
    )

    async def start(self) -> None:
        for node in children_first(self):
            if isinstance(node, Leaf):
                node.set_notices(self.notify_contention, self.notify_contention_delay)
