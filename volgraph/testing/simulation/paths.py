"""Random plans on a whole directory tree, for the check of linearizability, and the client that runs them."""

import errno
import os
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from posixpath import dirname, join, split
from typing import Any, NamedTuple

import anyio
import attrs

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Fd, Gfid, Graph, Iatt, Loc, LookedUp, NewAttributes, fail, host
from volgraph.graph.admin import mirrors_in
from volgraph.graph.features import NO_OBJECT, PathHint, PathQuery, features_of, lookup_path, resolve
from volgraph.graph.healing import HealRequest
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.xdata import CONTENT_KEY, fresh_gfid_xdata

from ..payloads import payload
from ..runtime.transcript import note
from .filesystem import FIELD_CHANGES, MISSING, MODE, FopRecord, Key, StoredCopy
from .plan import BLOCK_BYTES, BLOCKS, CRASHES, NAMES, Do, Fault, Go, Step, Tree, Via, Workload

log = get_logger()

# --- random plans -----------------------------------------------------------------------------------------------------
# A plan consists of periods. Each begins with a new set of outages. Then the clients run a few steps at nearly the same
# time, and a fault may interrupt them.

PERIODS = 16
PERIOD_SECONDS = 2.0
CLIENTS = 3
DIRECTORY_NAMES = (b"d", b"e", b"f")
CONTENTS = (Do.WRITE,) * 4 + (Do.READ,) * 4 + (Do.CHMOD, Do.STAT)
FILES = (Do.CREATE, Do.LINK, Do.UNLINK, Do.RENAME, Do.RENAME, Do.LOOKUP, Do.LIST, Do.LIST)
DIRECTORIES = (Do.MKDIR, Do.MKDIR, Do.RMDIR, Do.RMDIR, Do.RENAME, Do.RENAME, Do.RENAME, Do.LIST, Do.LIST)
MIXES = (CONTENTS, (*FILES, Do.WRITE, Do.READ), (*DIRECTORIES, Do.CREATE), CONTENTS + FILES + DIRECTORIES)
"""Each run uses one mix, because most bugs need several similar steps in a row."""


def draw_path_workload(seed: int, periods: int = PERIODS) -> Workload:
    """Return random steps for three clients. Most would succeed if all earlier ones did."""
    rng, via_rng = random.Random(f"{seed}/paths"), random.Random(f"{seed}/via")
    mix, synced = rng.choice(MIXES), rng.choice((0.2, 0.9))
    setup = {b"d": Do.MKDIR, b"e": Do.MKDIR, b"d/x": Do.CREATE}
    paths = {b"", *setup}
    workload: list[list[Step]] = [[] for _ in range(CLIENTS)]
    workload[0] += [Step(0.3, do, path, sync=True) for path, do in setup.items()]
    for period in range(1, periods + 1):
        when = (period + 0.5) * PERIOD_SECONDS
        for _ in range(rng.randint(1, 5)):
            steps = rng.choice(workload)
            do, path, target = draw_operation(rng, Do.HEAL if rng.random() < 0.05 else rng.choice(mix), mix, paths)
            pause = abs(round(when - sum(step.pause for step in steps), 3))
            block, sync, cached = rng.randrange(BLOCKS), rng.random() < synced, rng.random() < 0.5
            via = draw_via(via_rng, do)
            steps.append(Step(pause, do, path, block if do is Do.WRITE else 0, target, sync, cached, via=via))
            when += rng.choice((0.0, 0.003, 0.02, 0.15))
    return workload


def draw_via(rng: random.Random, do: Do) -> Via:
    if do in (Do.READ, Do.LIST) and rng.random() < 0.4:
        return "contents" if do is Do.READ else "readdir"
    lookups: Sequence[Via] = "", "resolve", "path"
    return rng.choice(lookups)


class PathOperation(NamedTuple):
    do: Do
    path: bytes
    target: bytes = b""


def draw_operation(rng: random.Random, do: Do, mix: tuple[Do, ...], paths: set[bytes]) -> PathOperation:
    """Choose the path and the target of a step, and update `paths` as if it succeeded."""
    files = sorted(path for path in paths if path.endswith(NAMES))
    directories = sorted(paths.difference(files))
    if do in (Do.LIST, Do.HEAL):
        return PathOperation(do, rng.choice(directories) if do is Do.LIST else b"")
    takes_either = do in (Do.RENAME, Do.CHMOD, Do.STAT, Do.LOOKUP) and Do.MKDIR in mix
    is_dir = do in (Do.MKDIR, Do.RMDIR) or (takes_either and rng.random() < 0.7)
    existing = directories[1:] if is_dir else files
    new = join(rng.choice(directories), rng.choice(DIRECTORY_NAMES if is_dir else NAMES))
    if do in (Do.CREATE, Do.MKDIR) or not existing:
        paths.add(new)
        return PathOperation(Do.MKDIR if is_dir else Do.CREATE, new)
    path = rng.choice(existing)
    _update_paths(paths, do, path, new)
    return PathOperation(do, path, new if do in (Do.LINK, Do.RENAME) else b"")


def _update_paths(paths: set[bytes], do: Do, path: bytes, new: bytes) -> None:
    """Apply an operation on an existing path, unless a file system would refuse it."""
    parents = set(map(dirname, paths))
    if do is Do.LINK:
        paths.add(new)
    elif do in (Do.UNLINK, Do.RMDIR) and path not in parents:
        paths.remove(path)
    elif do is Do.RENAME and new not in parents and not new.startswith(path):
        moved = {each for each in paths if each.startswith(path)}
        paths -= moved
        paths |= {new + each.removeprefix(path) for each in moved}


def draw_outages(seed: int, tree: Tree, interrupt: bool = True, periods: int = PERIODS) -> list[Fault]:
    """Return rolling outages of a minority of the servers, or of one of a strict pair, with no time for a heal.

    With `interrupt`, further faults strike in the middle of the steps, and bricks lose power in a third of the plans.
    """
    rng = random.Random(f"{seed}/outages")
    servers, loses_power = sorted(tree.servers()), interrupt and rng.random() < 1 / 3
    faults: list[Fault] = []
    cut: set[tuple[str, int]] = set()
    killed: list[str] = []
    tolerated = max((len(servers) - 1) // 2, any(each._has_tiebreaker for each in tree.nodes()))

    def minority() -> list[str]:
        return rng.sample(servers, tolerated if rng.random() < 0.8 else 0)

    for period in range(1, periods + 1):
        start = period * PERIOD_SECONDS
        views = [minority()] * CLIENTS if rng.random() < 0.6 else [minority() for _ in range(CLIENTS)]
        offline = {(server, client) for client, view in enumerate(views) for server in view}
        faults += [Fault(start, what, *link) for link in sorted(offline - cut) for what in (Go.PARTITION, Go.CUT)]
        faults += [Fault(start, Go.MEND, *link) for link in sorted(cut - offline)]
        faults += [Fault(start, Go.RESTART, server) for server in killed]
        sudden = _draw_interruption(rng, start, servers, loses_power) if interrupt and rng.random() < 0.7 else []
        faults += sudden
        cut = offline | {(fault.brick, fault.client) for fault in sudden if fault.what is Go.PARTITION}
        killed = [fault.brick for fault in sudden if fault.what is Go.KILL]
    return faults


def _draw_interruption(rng: random.Random, start: float, servers: list[str], loses_power: bool) -> list[Fault]:
    """Return faults that strike during the steps of a period, or during the heal that precedes them."""
    when = start + (PERIOD_SECONDS / 2 if rng.random() < 0.85 else 0.0)
    victims = rng.sample(servers, rng.choice((1, rng.randint(1, len(servers)))))
    if rng.random() < (0.5 if loses_power else 0.1):
        faults = [Fault(when, Go.KILL, name, keep=rng.choice(CRASHES) if loses_power else "all") for name in victims]
    else:
        # The victims lose the requests and replies of one round trip, which the other servers complete.
        clients = rng.sample(range(CLIENTS), rng.randint(1, CLIENTS))
        faults = [Fault(when, Go.PARTITION, name, client) for name in victims for client in clients]
        endings = [attrs.evolve(fault, what=Go.CUT) for fault in faults]
        if rng.random() < 0.5:
            endings = [Fault(when, Go.CLIENT_KILL, victims[0], client, 0.1) for client in clients]
        faults += [attrs.evolve(endings[0], after=2 * len(servers)), *endings[1:]]
    return [attrs.evolve(faults[0], after=1 + int(rng.expovariate(1 / (25 * len(servers))))), *faults[1:]]


# --- the client -------------------------------------------------------------------------------------------------------

INITIAL_MODE = 0o777
READ_BYTES = 1 << 16
RECORDS_MAX = 64
"""One read returns at least this many appended records."""
UNDECLARED = (b"f", b"z")
"""These names are created without declaring that the gfid is fresh, as a plugin or GlusterFS client may."""


class PathWorker:
    """Executes the steps of one client process, and records each fop.

    A reply about several objects, such as a whole path or a listing with attributes, counts as concurrent fops.
    """

    def __init__(
        self,
        name: str,
        graph: Graph,
        fops: list[FopRecord],
        unfinished: Callable[[], Sequence[Mapping[str, StoredCopy]]] = tuple,
        block_bytes: int = BLOCK_BYTES,
    ) -> None:
        self._unfinished, self._block_bytes = unfinished, block_bytes
        self._name, self._graph, self._top, self._fops = name, graph, graph.front, fops
        self._call = Call(client=name, lk_owner=name.encode())
        self._gfids: dict[bytes, Gfid] = {}
        """What each path led to when this process last used it."""
        self._hints: dict[bytes, Gfid] = {}
        """Likewise, but kept after an error. The tree must verify the directories of a path hint."""

    async def make(self, step: Step) -> None:
        with best_effort(log):  # the record has the error
            changed = await self._execute(step)
            if step.sync or step.do is Do.SYNC:
                for gfid in dict.fromkeys(changed):
                    await self._sync(gfid)

    async def read_tree(self, directory: Gfid = ROOT_GFID, ancestors: tuple[Gfid, ...] = ()) -> None:
        """Read every entry, mode and block below a directory."""
        with best_effort(log):
            for name in await self._list(directory):
                gfid = await self._lookup((directory, name))
                if not self._is_dir(gfid):
                    await self._read(gfid)
                elif gfid not in ancestors:
                    await self.read_tree(gfid, (*ancestors, gfid))

    async def _execute(self, step: Step) -> list[Gfid]:
        """Return the objects that have to be synced to make the step durable."""
        if step.do in (Do.CREATE, Do.MKDIR, Do.UNLINK, Do.RMDIR, Do.RENAME):
            return await self._execute_on_entry(step, await self._entry(step.name, step))
        if step.do is Do.LOOKUP:
            await self._find(step.name, step)
            return []
        if step.do is Do.READ and step.via == "contents" and await self._read_with_lookup(step.name):
            return []
        gfid = await self._resolve(step.name, step)
        match step.do:
            case Do.LINK:
                entry = await self._entry(step.target, step)
                with self._record(Do.LINK, gfid=gfid, entry=entry):
                    await self._top.link(self._call, Loc(gfid), _loc(entry))
                return [entry[0]]
            case Do.WRITE | Do.APPEND:
                await self._write(step.do, gfid, step.block)
            case Do.CHMOD:
                mode = len(self._fops) % INITIAL_MODE
                with self._record(Do.CHMOD, gfid=gfid, values={MODE: b"%o" % mode}):
                    await self._top.setattr(self._call, Loc(gfid), NewAttributes(mode=mode))
            case Do.READ:
                await self._read(gfid)
            case Do.STAT:
                with self._record(Do.STAT, gfid=gfid) as fop:
                    fop.values = _mode((await self._top.stat(self._call, Loc(gfid))).iatt)
            case Do.LIST:
                await self._list(gfid, step.via)
            case Do.HEAL:
                async with self._graph.stable():
                    for mirror in mirrors_in(self._graph.nodes).values():
                        with self._record(Do.HEAL):
                            await mirror.heal(HealRequest())
        return [gfid] if step.do in (*FIELD_CHANGES, Do.SYNC) else []

    async def _execute_on_entry(self, step: Step, entry: Key) -> list[Gfid]:
        match step.do:
            case Do.RENAME:
                target = await self._entry(step.target, step)
                with self._record(Do.RENAME, entry=entry, target=target):
                    await self._top.rename(self._call, _loc(entry), _loc(target))
                return [entry[0], target[0]]
            case Do.UNLINK | Do.RMDIR:
                with self._record(step.do, entry=entry):
                    await (self._top.rmdir if step.do is Do.RMDIR else self._top.unlink)(self._call, _loc(entry))
            case _:
                self._gfids[step.name] = self._hints[step.name] = await self._create(step.do, entry)
        return [entry[0]]

    @contextmanager
    def _record(self, do: Do, called: float | None = None, **fields: Any) -> Iterator[FopRecord]:
        fop = FopRecord(self._name, do, anyio.current_time() if called is None else called, **fields)
        self._fops.append(fop)
        try:
            yield fop
            fop.error = ""
        except OSError as error:
            fop.error = host.errorcode.get(error.errno or 0, repr(error))
            fop.unfinished = self._unfinished()
            if fop.error in MISSING:
                self._gfids.clear()
            raise
        finally:
            fop.returned = anyio.current_time()
            note(str(fop))

    def _record_result(self, do: Do, called: float, **fields: Any) -> FopRecord:
        """Record a part of a reply that has just arrived."""
        with self._record(do, called, **fields) as fop:
            return fop

    @contextmanager
    def _fd(self, gfid: Gfid, is_dir: bool = False, flags: int = 0) -> Iterator[Fd]:
        fd = Fd(gfid, os.O_RDONLY if is_dir else os.O_RDWR | flags, is_dir=is_dir)
        try:
            yield fd
        finally:
            self._top.release(fd)

    def _is_dir(self, gfid: Gfid) -> bool:
        return gfid == ROOT_GFID or any(fop.do is Do.MKDIR and fop.gfid == gfid for fop in self._fops)

    async def _entry(self, path: bytes, step: Step) -> Key:
        parent, name = split(path)
        return await self._resolve(parent, step), name

    async def _resolve(self, path: bytes, step: Step) -> Gfid:
        if not path.strip(b"/"):
            return ROOT_GFID
        return self._gfids[path] if step.cached and path in self._gfids else await self._find(path, step)

    async def _find(self, path: bytes, step: Step) -> Gfid:
        found = await self._lookup_whole_path(path, step.via) if step.via in ("resolve", "path") else None
        gfid = found[0].gfid if found else await self._lookup(await self._entry(path, step))
        self._gfids[path] = self._hints[path] = gfid
        return gfid

    def _path_hint(self, path: bytes) -> PathHint:
        """Return an empty hint unless this process has seen all directories of the path."""
        *ancestors, last = path.split(b"/")
        hint, parent, above = [], ROOT_GFID, b""
        for name in ancestors:
            if (above := join(above, name)) not in self._hints:
                return ()
            hint.append(Loc(self._hints[above], parent, name))
            parent = self._hints[above]
        return [*hint, _loc((parent, last))]

    async def _lookup_whole_path(self, path: bytes, via: Via) -> tuple[FopRecord, LookedUp] | None:
        """Return the record of the last component with the reply, or None if the tree declines."""
        if not (hint := self._path_hint(path)):
            return None
        called, entry = anyio.current_time(), (hint[-1].parent, hint[-1].name)
        try:
            reply = await self._send_whole_path(path, hint, via)
        except BaseException:
            with self._record(Do.LOOKUP, called, entry=entry):
                raise
        if reply is None:
            return None
        for each in hint[:-1]:
            self._record_result(Do.LOOKUP, called, gfid=each.gfid, entry=(each.parent, each.name))
        with self._record(Do.LOOKUP, called, entry=entry) as fop:
            if reply.iatt is NO_OBJECT:
                raise fail(errno.ENOENT, path)
            fop.gfid, fop.values = reply.iatt.gfid, _mode(reply.iatt)
        return fop, reply

    async def _send_whole_path(self, path: bytes, hint: PathHint, via: Via) -> LookedUp | None:
        """Report an absent name and a refusal as `resolve` does."""
        if via == "resolve":
            query = PathQuery(hint[-1].parent, path)
            (iatt,) = await resolve(self._top, self._call, [query], not features_of(self._top).batched_resolve)
            return None if iatt is None else LookedUp(iatt)
        call = self._call.with_xdata({CONTENT_KEY: READ_BYTES} if via == "contents" else None)
        try:
            return await lookup_path(self._top, call, hint)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):
                raise
            return LookedUp(NO_OBJECT) if error.errno == errno.ENOENT else None

    async def _lookup(self, entry: Key) -> Gfid:
        with self._record(Do.LOOKUP, entry=entry) as fop:
            iatt = (await self._top.lookup(self._call, _loc(entry))).iatt
            fop.gfid, fop.values = iatt.gfid, _mode(iatt)
        return iatt.gfid

    async def _create(self, do: Do, entry: Key) -> Gfid:
        gfid = self._graph.seams.new_gfid()
        call = self._call.with_xdata({"gfid-req": gfid} if entry[1] in UNDECLARED else fresh_gfid_xdata(gfid))
        with self._record(do, gfid=gfid, entry=entry):
            if do is Do.MKDIR:
                await self._top.mkdir(call, _loc(entry), INITIAL_MODE, 0)
            else:
                with self._fd(gfid) as fd:
                    await self._top.create(call, _loc(entry), fd.flags | os.O_CREAT | os.O_EXCL, INITIAL_MODE, 0, fd)
        return gfid

    async def _write(self, do: Do, gfid: Gfid, block: int) -> None:
        label, size = b"w%d:" % len(self._fops), self._block_bytes
        data = label + payload(size - len(label), len(self._fops))
        field, flags = (label[:-1], os.O_APPEND) if do is Do.APPEND else (b"%d" % block, 0)
        with self._record(do, gfid=gfid, values={field: data}), self._fd(gfid, flags=flags) as fd:
            await self._top.open(self._call, Loc(gfid), fd.flags, fd)
            reply = await self._top.writev(self._call, fd, data, block * size, fd.flags)
            if reply.count < size:
                raise fail(errno.EIO, f"only {reply.count} of {size} bytes were written")

    async def _read(self, gfid: Gfid) -> None:
        with self._record(Do.READ, gfid=gfid) as fop, self._fd(gfid) as fd:
            await self._top.open(self._call, Loc(gfid), fd.flags, fd)
            reply = await self._top.readv(self._call, fd, max(READ_BYTES, RECORDS_MAX * self._block_bytes), 0)
            fop.values = self._fields(gfid, bytes(reply.data))

    async def _read_with_lookup(self, path: bytes) -> bool:
        """Return whether a lookup has brought the contents, under the conditions on which `Volume` accepts them."""
        features = features_of(self._top)
        is_offered = features.plain_reads and features.inline_contents
        if not is_offered or not (found := await self._lookup_whole_path(path, "contents")):
            return False
        lookup, reply = found
        data = (reply.xdata or {}).get(CONTENT_KEY)
        if not isinstance(data, bytes) or len(data) != reply.iatt.size:
            return False
        values = self._fields(lookup.gfid, data)
        self._record_result(Do.READ, lookup.called, gfid=lookup.gfid, values=values, found_by=lookup)
        return True

    def _fields(self, gfid: Gfid, data: bytes) -> dict[bytes, bytes | None]:
        appends = [each for each in self._fops if each.do is Do.APPEND and each.gfid == gfid]
        return _records(data, appends) if appends else _blocks(data, self._block_bytes)

    async def _list(self, gfid: Gfid, via: Via = "") -> list[bytes]:
        names_only = via == "readdir" and features_of(self._top).plain_reads
        with self._record(Do.LIST, gfid=gfid) as fop, self._fd(gfid, is_dir=True) as fd:
            await self._top.opendir(self._call, Loc(gfid), fd)
            reply = await (self._top.readdir if names_only else self._top.readdirp)(self._call, fd, READ_BYTES, 0)
            fop.values = {entry.name: None if names_only else entry.gfid or NULL_GFID for entry in reply.entries}
        for iatt in (entry.iatt for entry in reply.entries if entry.iatt is not None):
            self._record_result(Do.STAT, fop.called, gfid=iatt.gfid, values=_mode(iatt))
        return sorted(fop.values)

    async def _sync(self, gfid: Gfid) -> None:
        with self._record(Do.SYNC, gfid=gfid), self._fd(gfid, self._is_dir(gfid)) as fd:
            if fd.is_dir:
                await self._top.opendir(self._call, Loc(gfid), fd)
                await self._top.fsyncdir(self._call, fd)
            else:
                await self._top.open(self._call, Loc(gfid), fd.flags, fd)
                await self._top.fsync(self._call, fd)


def _blocks(data: bytes, size: int) -> dict[bytes, bytes | None]:
    blocks = (data[number * size :][:size] for number in range(BLOCKS))
    return {b"%d" % number: block if any(block) else None for number, block in enumerate(blocks)}


def _records(data: bytes, appends: Sequence[FopRecord]) -> dict[bytes, bytes | None]:
    """Return each appended record as a field. One that was applied twice gets a value that no fop has written."""
    records = {field: record for fop in appends for field, record in fop.values.items() if record}
    return {field: {0: None, 1: record}.get(data.count(record), b"repeated") for field, record in records.items()}


def _loc(entry: Key) -> Loc:
    return Loc(parent=entry[0], name=entry[1])


def _mode(iatt: Iatt) -> dict[bytes, bytes | None]:
    mode = iatt.mode & 0o777
    if iatt.gfid == ROOT_GFID:  # no step has set its initial mode
        return {}
    return {MODE: None if mode == INITIAL_MODE else b"%o" % mode}
