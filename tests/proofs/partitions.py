"""Planted bugs for the partition test. Each returns a patch that the client processes apply at startup."""

from contextlib import contextmanager
from unittest import mock

from volgraph.fuse.mount import Invalidator
from volgraph.translators.cluster.afr.blame import fops
from volgraph.translators.cluster.afr.blame.read.inode_read import read
from volgraph.translators.cluster.afr.blame.txn.transaction import Transaction
from volgraph.translators.cluster.afr.mirror.locks.forwarded import CallerLocks
from volgraph.translators.cluster.afr.strict.holds import Hold


@contextmanager
def lock_keeps_cached_state():
    """A new lock holder reads from a replica that missed the previous holder's writes.

    A read also revalidates the cache if its copy's mtime has changed, which would hide most cases on a busy file.
    """

    def read_cached_copy(afr, call, fd, *args):
        return read(afr, call, fd, lambda child: child.readv(call, fd, *args), spread=True)

    with mock.patch.object(CallerLocks, "_revalidate"), mock.patch.object(fops, "read_shared_file", read_cached_copy):
        yield


def mount_sends_no_invalidation():
    """A new lock holder finds the entries and attributes that its kernel cached earlier."""
    return mock.patch.object(Invalidator, "_send", return_value=True)


def write_ignores_abandoned_change():
    """An append builds on copies that an interrupted append has left with different sizes."""
    return mock.patch.object(Transaction, "_unsettled_copies", return_value=frozenset())


def interrupted_change_leaves_no_receipt():
    """A change that loses one of its two replicas fails, although the third is online."""
    return mock.patch.object(Hold, "request_receipts")
