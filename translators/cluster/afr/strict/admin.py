"""The commands and diagnoses that differ with `strict-writes`, where terms take the place of blame."""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Collection, Mapping
from typing import cast

import attrs

from volgraph.graph import Gfid, Loc, Translator, fan_out
from volgraph.graph.admin import Finding, Remaining
from volgraph.graph.healing import Backlog, HealReport, HealRequest
from volgraph.graph.status import SPEC, Remedy, refusal
from volgraph.graph.walk import fill_paths
from volgraph.translators.common.parking import RECORD_KEY

from ..default.heal.pending import BLOCK_BYTES, LOOKED_AT_MAX
from ..mirror.admin import AfrAdmin
from ..mirror.heal.history import history_of
from ..mirror.heal.throttle import ScrubThrottle
from . import rules
from .healer import HealRun, StrictHealer
from .survey import Need, names


class StrictAdmin(AfrAdmin):
    @property
    def _healer(self) -> StrictHealer:
        return cast(StrictHealer, self.afr.crawler)

    async def heal(self, request: HealRequest) -> HealReport:
        afr, healer = self.afr, self._healer
        if request.background:
            return await healer.heal(None, request.verify, pace=ScrubThrottle(request.rate))
        await afr.monitor.quiet()
        await afr.rest()
        run = HealRun(healer, request.verify, request.resolve, lambda item: request.progress(HealReport([item])))
        run.pace.rate, run.suspects = request.rate, request.unfinished
        since_accept, healer.after_accept = healer.after_accept or (), None
        with afr.walks.counting():
            report = await healer.run(run, None if request.scope is None else await self._objects_in(request.scope))
        await afr.heal_log.flush()
        if not report.clean:
            request.progress(HealReport([], report.pending, report.split_brain, report.failed))
        return attrs.evolve(report, healed=[item for each in (*since_accept, report) for item in each.healed])

    async def _objects_in(self, scope: Mapping[Gfid, bytes]) -> set[Gfid]:
        """A scope has a directory entry in place of an object that the mirror cannot look up."""
        replicas, found = self.afr.replicas, {gfid for gfid, name in scope.items() if not name}
        for entry in [Loc(parent=gfid, name=name) for gfid, name in scope.items() if name]:
            outcomes = await fan_out(replicas.children_up(), Translator.lookup, replicas.own_call(), entry)
            found |= {each.value.iatt.gfid for each in outcomes if each.value is not None} or {entry.parent}
        return found

    async def backlog(self) -> Backlog:
        """Count the pending heals. Large totals are estimated from a sample."""
        afr, healer = self.afr, self._healer
        parked = await healer.mirror.sweeper.parked()
        if (progress := self.progress()) is not None:
            return Backlog(progress.total - progress.done, parked=len(parked))
        removed = {gfid for gfid, entries in parked.items() if entries.keys() >= afr.replicas.up}
        candidates = sorted(await healer.candidates(False) - removed)
        found = await healer.unhealed(candidates[:LOOKED_AT_MAX], (await history_of(afr)).undecided)
        scale = max(1, len(candidates) / LOOKED_AT_MAX)
        healable = [each for each in found if not each.as_item(afr).conflicts]
        missed, lacks = Counter[str](), Counter[str]()
        for each in healable:
            blocks = {replica: iatt.blocks for replica, iatt in each.iatts.items() if iatt.is_file}
            missed.update(names(afr, each.stale))
            if blocks:
                for replica in each.stale:
                    missing_blocks = max(blocks.values()) - blocks.get(replica, 0)
                    lacks[afr.replicas.name_of(replica)] += missing_blocks * BLOCK_BYTES
        return Backlog(
            pending=round(len(found) * scale),
            conflicts=round((len(found) - len(healable)) * scale),
            unfinished=round(sum(not each.stale for each in healable) * scale),
            missed={name: round(count * scale) for name, count in missed.items()},
            lacks={name: round(count * scale) for name, count in lacks.items()},
            parked=len(parked),
            partial=round(sum(each.need is Need.SOURCE for each in found) * scale),
        )

    async def explain(self, report: HealReport, compare: Collection[Gfid] = ()) -> HealReport:
        return await fill_paths(self.afr, report)

    def partial_file_key(self) -> str:
        return RECORD_KEY

    def is_partial_file(self, value: bytes) -> bool:
        return rules.Record.unpack(value).partial

    async def prepare(self, verify: bool) -> bool:
        """No replica is a pool, so none has lost files."""
        return False

    async def lost_behind_servers(self, below: bytes, discard: bool) -> list[Finding]:
        return []

    async def prepare_eject(self, name: str) -> None:
        """Raise EBUSY unless the other replicas can serve every object."""
        afr, leaving = self.afr, self.afr.replicas.names.index(name)
        await afr.rest()
        if leaving not in afr.replicas.up:
            return
        if not rules.is_majority(len(afr.replicas.up - afr.replicas.resyncing - {leaving}), len(afr.children)):
            status = Remedy("to see why", ("volgraph", "status", SPEC))
            raise refusal(errno.EBUSY, f"{afr.name} needs {name}: too few other replicas are online and filled", status)
        for each in await self._healer.unhealed(await self._healer.candidates(False)):
            if rules.sources(each.copies) == {leaving}:
                heal = Remedy.run("to complete the other replicas", "heal")
                raise refusal(errno.EBUSY, f"{name} has the only current copy of some files", heal)

    async def check_accept(self, name: str) -> None:
        """Also raise ENODATA if the lost disks are a majority, which may have acknowledged changes on its own."""
        await super().check_accept(name)
        afr, members = self.afr, self.afr.replicas.members
        lost = members.quarantined | members.resyncing
        if name in names(afr, members.quarantined) and rules.is_majority(len(lost), len(members)):
            raise refusal(
                errno.ENODATA,
                f"{name} is not accepted: only the former disks of {' and '.join(names(afr, lost))} may have"
                " the latest changes",
                Remedy("bring one of those disks back"),
                Remedy.run("only if they are lost for good", "accept", name, "--anyway"),
            )

    async def remaining_without(self, name: str) -> Remaining:
        """There is nothing to weigh, since `forget_member` always refuses."""
        return Remaining()
