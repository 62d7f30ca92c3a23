"""Run the model's scenarios on the real mirror, and check the replies against the same specification.

Calls do not overlap. A fault strikes at any modifying request, and a power loss undoes all unsynced changes.
A call must succeed while two replicas work and have a source for every object.
"""

import errno
import stat
from collections import defaultdict

import anyio

from tests.support.cluster.strict_healing import strict_volume
from volgraph import graph
from volgraph.graph import ROOT_GFID, Fd, Gfid, Loc
from volgraph.graph.errors import is_outcome_unknown
from volgraph.graph.helpers import entries_of
from volgraph.graph.xdata import fresh_gfid_xdata
from volgraph.testing import OK, REQUEST_LOST, failing, run
from volgraph.translators.cluster.afr.strict.recovery import OnlyPartialCopies
from volgraph.translators.cluster.afr.strict.rules import Record
from volgraph.translators.storage.strict.parking import RECORD_KEY

from .checker import Call, Linearizations, World, letters, majorities
from .client import Violation
from .disk import ROOT, Inode, Op, is_dir
from .progress import is_only_partial
from .search import AUDIT, TREES, RandomChoices, Script, parse_call, random_calls

NEEDS_SPACE = {"mkdir", "mknod", "link", "unlink", "rmdir", "rename", "writev"}
MODIFYING = {*NEEDS_SPACE, "xattrop", "fsyncdir"}
WIDTH = 8  # every write covers the whole file


def gfid_of(name):
    return ROOT_GFID if name == ROOT else Gfid(name.encode().ljust(16))


class Replay:
    def __init__(self, volume, choices):
        self.volume, self.afr, self.choices, self.history = volume, volume.afr, choices, []
        self.used_gfids = set()

    async def populate(self, entries):
        self.specification, made = Linearizations(World.start(entries, 3, is_volatile=True).possible), {ROOT}
        for at, name, gfid in entries.split():
            await self.perform(Op("link", at, "", at, name, gfid) if gfid in made else Op("make", at, name, value=gfid))
            made.add(gfid)
        for gfid in sorted(made):
            if not is_dir(gfid):
                await self.perform(Op("write", gfid, value="old"))
            await self.perform(Op("fsync", gfid))

    async def read(self, gfid):
        fd = Fd(gfid_of(gfid))
        if not is_dir(gfid):
            return Inode(data=bytes((await self.afr.readv(graph.Call(), fd, WIDTH, 0)).data).decode().strip() or "new")
        entries = {}
        for entry in await entries_of(self.afr, graph.Call(), fd.gfid):
            found = await self.afr.lookup(graph.Call(), Loc(parent=fd.gfid, name=entry.name))
            entries[entry.name.decode()] = found.iatt.gfid.decode().strip()
        return Inode(tuple(sorted(entries.items())))

    async def perform(self, op):
        afr, call, fd = self.afr, graph.Call(), Fd(gfid_of(op.at), is_dir=is_dir(op.at))
        old, new = Loc(parent=fd.gfid, name=op.name.encode()), Loc(parent=gfid_of(op.to), name=op.new_name.encode())
        match op.kind:
            case "audit":
                seen, todo = {}, [ROOT]
                for gfid in todo:
                    seen[gfid] = (inode := await self.read(gfid)).contents
                    todo += [child for child in inode.children if child not in todo]
                return seen
            case "sweep":
                return bool(await afr.protocol.sweeper.sweep())
            case "read" | "heal":
                if op.kind == "heal":
                    await afr.protocol.recovery.heal(fd.gfid)
                return (await self.read(op.at)).contents
            case "write":
                await afr.writev(call, fd, op.value.encode().ljust(WIDTH), 0)
            case "fsync":
                await (afr.fsyncdir if fd.is_dir else afr.fsync)(call, fd)
            case "make":
                gfid = gfid_of(op.value)
                call = call.with_xdata({"gfid-req": gfid} if gfid in self.used_gfids else fresh_gfid_xdata(gfid))
                self.used_gfids.add(gfid)
                await (afr.mkdir(call, old, 0o755, 0) if is_dir(op.value) else afr.mknod(call, old, stat.S_IFREG, 0, 0))
            case "link":
                await afr.link(call, Loc(gfid_of(op.value)), new)
            case "rename":
                await afr.rename(call, old, new)
            case "remove":
                try:
                    await afr.unlink(call, old)
                except IsADirectoryError:
                    await afr.rmdir(call, old)
        return "ok"

    async def step(self, call):
        await self.volume.cut(set("abc") - set(letters(call.up)) if call.op.kind != "power" else "")
        if call.op.kind == "power":
            self.specification.lose_power()
            for name in letters(call.up) or self.choices.pick(["abc", *"abc"]):
                self.history.append(f"  {name} loses power")
                self.volume.bricks[name].crash("synced")
                self.volume.bricks[name].restart()
            return await anyio.sleep(0.01)
        broken, full = set(), set()

        def decide(moment):
            needs_space = moment.fop in NEEDS_SPACE
            can_fail = moment.fop in MODIFYING and moment.child not in broken | full
            if can_fail and (fault := self.choices.fault(call.faults, ["crash", "cut", *["full"] * needs_space])):
                self.history.append(f"  {fault} before {moment.fop} on {moment.child}")
                (full if fault == "full" else broken).update("abc" if fault == "crash" else moment.child)
            if moment.child in broken:
                return REQUEST_LOST
            return failing(errno.ENOSPC) if needs_space and moment.child in full else OK

        self.watch(decide)
        for op in call.op, *call.later:
            if not await self.check(call._replace(op=op), broken, full):
                break
        await self.afr.eager_locks.close_all()
        return self.watch(None)

    async def check(self, call, broken, full):
        """Perform one call, and return whether it has a definite reply. The faults add bricks to the two sets."""
        self.history.append(f"{call.op} @{letters(call.up)}")
        self.specification.calls[self] = call.op
        try:
            reply, may_fail = await self.perform(call.op), False
        except OSError as error:
            reply = Errno(errno.errorcode[error.errno])
            working = set(letters(call.up)) - broken - full
            is_fault = reply in ("ENOTCONN", "EAGAIN", "ENOSPC") or is_outcome_unknown(error)
            is_excused = len(working) < 2 or (len(working) < 3 and self.has_only_partial_copies(working))
            is_excused |= call.op.kind in ("sweep", "heal") and bool(broken | full)
            may_fail = is_excused and (is_fault or isinstance(error, OnlyPartialCopies))
            may_fail = may_fail or self.is_absent(call.op.at) or self.is_absent(call.op.to)
        self.history.append(f"  {reply}")
        try:
            self.specification.returned(self, reply, may_fail)
        except Violation as violation:
            raise Violation("\n".join([*self.history, str(violation)])) from None
        return not may_fail

    def has_only_partial_copies(self, names):
        """Return whether these bricks have no complete copy of the highest term of some object."""
        records = defaultdict(list)
        for name in names:
            for gfid, inode in self.volume.bricks[name].store.inodes.items():
                records[gfid].append(Record.unpack(inode.xattrs.get(RECORD_KEY)))
        return any(map(is_only_partial, records.values()))

    def is_absent(self, gfid):
        """See `client.Absent`."""
        return gfid and sum(gfid_of(gfid) in brick.store.inodes for brick in self.volume.bricks.values()) < 2

    def watch(self, decide):
        for link in self.volume.links.values():
            link.watch(decide)


class Errno(str):
    """An errno that equals those which a brick may report in its place, since it checks in another order."""

    GROUPS = ({"ESTALE", "ENOENT"}, {"EISDIR", "ENOTDIR", "EISDIR or ENOTDIR", "ENOTEMPTY", "EINVAL"})

    def __eq__(self, other):
        return str(self) == other or any({str(self), str(other)} <= group for group in self.GROUPS)


def _replay(entries, choices, calls):
    async def main():
        async with strict_volume(read_subvolume=choices.pick("abc")) as volume:
            volume.afr.protocol.sweeper.schedule = lambda _: None  # the scenario decides when to sweep
            await (replay := Replay(volume, choices)).populate(entries)
            for call in calls(replay.specification):
                await replay.step(call)
            await replay.step(Call(AUDIT, (0, 1, 2)))
            await volume.vol.heal()
            await volume.assert_converged()

    run(main, seed=0)


def replay_scenario(scenario):
    """Run a scenario for every sequence of choices, with at most one fault."""
    (entries, *steps), todo = scenario.split(";"), [[]]
    while todo:
        script = Script(todo.pop(), todo)
        _replay(entries, script, lambda _, script=script: [script.pick(parse_call(step)) for step in steps])


def replay_random(profile, seed):
    dice = RandomChoices(seed)

    def calls(specification):
        for step in range(15):
            yield from random_calls(dice, [disk for disk, _ in specification.states], step, profile)
        yield Call(AUDIT, dice.pick(majorities(3)))

    _replay(dice.pick(TREES), dice, calls)
