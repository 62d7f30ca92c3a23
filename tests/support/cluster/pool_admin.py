"""The maintenance calls of one unify, for tests that have its node and no `Volume`."""

from volgraph.graph import Translator
from volgraph.graph.admin import Membership, MigrationReport, Rebalancing, find


async def accept(pool: Translator, name: str) -> None:
    await find(pool, Membership).accept_member(name, join=False)


async def drain(pool: Translator, name: str) -> MigrationReport:
    return await find(pool, Rebalancing).drain(name, lambda _: None)


async def undo_drain(pool: Translator, name: str) -> None:
    await find(pool, Rebalancing).undo_drain(name)


async def balance(pool: Translator) -> MigrationReport:
    report = MigrationReport()
    await find(pool, Rebalancing).balance(lambda _: None, report, False)
    return report
