"""Planted bugs in what a client may assume about the changes of others, and about mutual blame."""

import errno
import os
from functools import partial
from unittest import mock

from tests.proofs.mutants.clients import mirror_clients
from tests.proofs.mutants.detectors import Mutant, by_scenario, fails, require
from volgraph.graph import Flock, LockCommand
from volgraph.testing import failing
from volgraph.translators.cluster.afr.blame.reconcile.entry import DirEntry
from volgraph.translators.cluster.afr.blame.txn.transaction import Transaction
from volgraph.translators.cluster.afr.mirror.locks.forwarded import CallerLocks


async def read_under_lock_after_missed_write():
    async with mirror_clients(3, clients=2, read_subvolume="b0") as (one, two):
        first, second = await one.make(b"f", b"old"), await two.open(b"f")
        one.connections[0].go_down()
        await one.write_and_flush(first, b"new")
        await two.afr.lk(two.call, second, LockCommand.SET, Flock())
        require(await two.read(second) == b"new", "no-stale-reads", "the lock holder read a stale replica")


async def append_after_failed_append():
    async with mirror_clients(3, clients=2, read_subvolume="b0") as (one, two):
        first, second = await one.make(b"f"), await two.open(b"f", os.O_RDWR | os.O_APPEND)
        for connection in one.connections[:2]:
            connection.refuses["writev"] = failing(errno.EIO)
        await fails(one.write(first, b"failed;"))
        await two.write_and_flush(second, b"last;")
        await two.afr.heal()
        require(
            await two.read(second) in (b"last;", b"failed;last;"), "posix-semantics", "part of a failed append stayed"
        )


async def lookup_after_rename_and_back():
    async with mirror_clients(3, strict_reads=True) as (one,):
        await one.make(b"new", b"job")
        for connection, names in zip(one.connections, [(b"new", b"cur"), (b"cur", b"new")], strict=False):
            connection.go_down()
            await one.find(names[0])
            await one.rename(*names)
            await one.afr.rest()
            connection.come_up()
        one.connections[2].go_down()
        try:
            await one.find(b"new")
        except OSError as error:
            require(error.errno == errno.EIO, "no-stale-reads", "an existing file was reported as missing")


SEVERAL_CLIENTS = (
    Mutant(
        "L81",
        "a lock keeps the cached set of good copies",
        partial(mock.patch.object, CallerLocks, "_revalidate"),
        by_scenario(read_under_lock_after_missed_write),
    ),
    Mutant(
        "L82",
        "a transaction ignores an abandoned dirty flag",
        partial(mock.patch.object, Transaction, "_unsettled_copies", return_value=frozenset()),
        by_scenario(append_after_failed_append),
    ),
    Mutant(
        "L83",
        "a strict lookup merges replicas that blame each other for a name",
        partial(mock.patch.object, DirEntry, "is_undecidable", False),
        by_scenario(lookup_after_rename_and_back),
    ),
)
