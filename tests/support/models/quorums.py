"""The quorum of a strict mirror without a tie-breaker, as the functions of `rules` take it."""

from functools import cache

from volgraph.translators.cluster.afr.mirror.quorum import Quorum


@cache
def majority_of(replicas):
    return Quorum(replicas, replicas // 2 + 1)
