"""Planted bugs for the partition test. Each returns a patch that the client processes apply at startup."""

from unittest import mock

from volgraph.translators.cluster.afr.locks.forwarded import CallerLocks
from volgraph.translators.cluster.afr.txn.transaction import Transaction


def lock_keeps_cached_state():
    """A new lock holder reads from a replica that missed the previous holder's writes."""
    return mock.patch.object(CallerLocks, "_revalidate", mock.AsyncMock())


def write_ignores_abandoned_change():
    """An append builds on copies that an interrupted append has left with different sizes."""
    return mock.patch.object(Transaction, "_unsettled_copies", return_value=frozenset())
