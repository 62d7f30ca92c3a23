"""The cluster/unify translator, which presents the files of many children as one tree."""

from collections.abc import Awaitable, Collection, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar

import attrs

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Acknowledged,
    Attributes,
    Call,
    Capability,
    Changed,
    ChildChanged,
    ChildDown,
    ChildUp,
    Contention,
    Entries,
    EntryLockCommand,
    Event,
    Fd,
    Gfid,
    Loc,
    LockType,
    LookedUp,
    Made,
    NewAttributes,
    ParentUp,
    ReadyReply,
    Removed,
    Renamed,
    Space,
    State,
    Translator,
    Xattrs,
    host,
    option,
)
from volgraph.graph import options as kinds
from volgraph.graph.features import Features, PathQuery, Resolved, features_of, unresolved
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.options import Converted
from volgraph.graph.status import one_line
from volgraph.graph.translator import as_node
from volgraph.graph.xdata import HOLDER_KEY, LOST_KEY, REMEMBERED_KEY, SUSPECT_KEY
from volgraph.translators.common.cluster import pattern_warning, sync_pool_directory, total_space
from volgraph.translators.common.data_loss import LossReporter, LossState, loss_state_of, unpack_verifiers
from volgraph.translators.storage.missed_changes import addresses_journal

from . import dir_heal, entry_ops, file_ops, readdir, under_afr
from .admin import UnifyAdmin
from .attrs import merged_xdata
from .backlog import replay_backlog
from .entry_ops import Create, Mknod, Symlink
from .file_ops import FileOps
from .generation import advance_generation, advance_periodically
from .intents import IntentPending
from .locate import (
    Found,
    Opened,
    closed,
    find,
    iatt_for,
    is_from_translator,
    note_if_lost,
    opened,
    place_of,
    resolve_path,
)
from .maintenance.adopt import adopt_replacement
from .members import Members
from .membership import note_too_few_copies, verify_members
from .mirrors import has_too_few
from .ondisk import listed, refuse_reserved
from .overflow import Overflow
from .problems import too_few_replicas
from .scheduler import (
    POLICIES,
    Policy,
    Scheduler,
    by_pattern,
    cases_of,
    group_for,
    near_first,
    policy_named,
    policy_names,
)
from .transaction import change_names, read_settled
from .under_afr import place_of_journal, raise_if_blaming

log = get_logger("unify")


INITIAL_STATE_SECONDS = 10.0
"""How long a unify waits for every member to report up or down before it reports its own state to its parents."""

REVERIFY_SECONDS = 10.0
"""Interval at which the members are verified again while a child is quarantined."""

SELF_HEAL_OFF = ("off", "no", "false", "disable", "0")
SELF_HEAL_ON = ("on", "yes", "true", "enable", "1", "foreground", "background")


CASES_HINT = "list patterns and their children, such as *.jpg:a;*.mp3:b,c"


def _scheduler_known(name: str) -> str:
    if name not in POLICIES and name not in policy_names():
        raise ValueError(f"'{name}' is not one of {', '.join(policy_names())}")
    policy_named(name)
    return name


@attrs.define(eq=False)
class Unify(FileOps, LossReporter):
    """Present the files of many children as one tree. Each file is on one child, and each directory on all.

        volume one
          type cluster/unify
          option namespace names
          subvolumes left right
        end-volume

    The namespace is a separate volume. It has every directory, and for every file an empty entry with the same gfid. It
    decides which entries exist, and stores their types, modes and owners. A file's xattrs and locks are on the child
    that stores the file, and a directory's are on the namespace. So an afr can be below or above a unify.

    A new file goes to the first child that accepts it, in the order that `scheduler` chooses. A child whose disk is not
    mounted counts as offline.

    A unify is up while the namespace and at least one child are up. The files of an offline child can be listed,
    renamed and removed, but not read or written. If a client crashes during an entry operation, the next lookup
    completes it or rolls it back.
    """

    namespace: Translator = option(kinds.volume, help="the volume that stores the directory tree; not a subvolume")
    scheduler: str = option(
        kinds.OptionType(" | ".join(POLICIES), _scheduler_known),
        default="free",
        help="the placement policy for new files, or an entry point in the group `volgraph.schedulers`",
    )
    local: Converted[tuple[str, ...]] = option(
        kinds.words(),
        default=(),
        key="nufa.local-volume-name",
        aliases=("scheduler.local-volume-name", "switch.nufa.local-volume-name"),
        help="for `nufa`: the preferred children; by default those on this machine",
        no_effect=kinds.unless("scheduler is nufa", lambda unify: unify.scheduler == "nufa"),
    )
    cases: str = option(
        kinds.text,
        default="",
        key="switch.case",
        aliases=("scheduler.switch.case",),
        help="for `switch`: case-insensitive name patterns and their children, as in `*.jpg:a;*.mp3:b,c`",
        no_effect=kinds.unless("scheduler is switch", lambda unify: unify.scheduler == "switch"),
    )
    self_heal: str = option(
        kinds.one_of(*SELF_HEAL_ON, *SELF_HEAL_OFF),
        default="on",
        help="on lookup, create the directories that a child lacks",
    )
    read_only_subvolumes: Converted[tuple[str, ...]] = option(
        kinds.words(),
        default=(),
        key="rr.read-only-subvolumes",
        aliases=tuple(f"{name}.read-only-subvolumes" for name in ("scheduler", "alu", "nufa", "random", "switch")),
        help="children that get no new files",
    )

    _scheduler: Scheduler = attrs.field(init=False, repr=False)
    _admin: UnifyAdmin = attrs.field(init=False, repr=False)
    _waits_for_members: bool = attrs.field(init=False, default=True, repr=False)
    """True until every member has reported its state, or `INITIAL_STATE_SECONDS` have passed."""
    _reported_quarantined: Collection[str] = attrs.field(init=False, factory=set[str], repr=False)
    """The children that were quarantined when the parents were last notified."""
    _verifiers: frozenset[bytes] = attrs.field(init=False, default=frozenset())
    _power_losses: int = attrs.field(init=False, default=0)
    _is_reverifying: bool = attrs.field(init=False, default=False, repr=False)

    children_allowed: ClassVar[tuple[int, int | None]] = (1, None)
    needs: ClassVar[frozenset[Capability]] = frozenset((Capability.XATTRS, Capability.LOCKS))
    ignored_options: ClassVar[frozenset[str]] = frozenset(
        (
            *("*.limits.min-free-disk", "*.limits.min-disk-free", "*.refresh-interval", "alu.*", "scheduler.alu.*"),
            *("debug", "inode-lru-limit", "optimist"),
        )
    )

    def __attrs_post_init__(self) -> None:
        self.members = Members(self, as_node(self.namespace))  # the option lets None through
        self._scheduler = Scheduler(self.members, self._policy(), self.read_only_subvolumes)
        self._overflow = Overflow(self.members, self._scheduler)
        too_few = self._has_too_few if self.scheduler == "switch" else None
        self._admin = UnifyAdmin(self.members, self._scheduler, self._refresh_members, too_few)
        if self.scheduler == "switch":
            self.members.before_new_name = self._note_if_too_few

    def implementation[R](self, protocol: type[R]) -> R | None:
        return super().implementation(protocol) or (self._admin if isinstance(self._admin, protocol) else None)

    def _policy(self) -> Policy:
        if self.scheduler == "nufa":
            return partial(near_first, self.local)
        if self.scheduler == "switch":
            with suppress(ValueError):  # reported by `problems`
                return partial(by_pattern, cases_of(self.cases))
        return policy_named(self.scheduler)

    def problems(self) -> Sequence[tuple[str | None, str, str]]:
        """Return the conflicts between options, each as (option key, message, hint)."""
        found: list[tuple[str | None, str, str]] = []
        names = [child.name for child in self.children]
        if self.namespace in self.children:
            found.append(("namespace", "the namespace is one of the subvolumes", "use a separate volume for it"))
        try:
            cases = cases_of(self.cases)
        except ValueError as error:
            cases = []
            found.append(("switch.case", str(error), CASES_HINT))
        if self.scheduler == "switch" and not self.cases.strip():
            found.append(("scheduler", "scheduler 'switch' needs option 'switch.case'", CASES_HINT))
        named = [("switch.case", name) for case in cases for name in case.children]
        named += [("nufa.local-volume-name", name) for name in self.local]
        named += [("rr.read-only-subvolumes", name) for name in self.read_only_subvolumes]
        for key, name in named:
            if name not in names:
                found.append((key, f"'{name}' is not a child", f"one of {', '.join(names)}"))
        if set(names) <= set(self.read_only_subvolumes):
            found.append(("rr.read-only-subvolumes", "leaves no child for new files", "remove one from the list"))
        return found

    def warnings(self) -> Sequence[str]:
        if self.scheduler == "alu":
            return ["scheduler 'alu' is the same as 'free': only the free space counts"]
        with suppress(ValueError):  # reported by `problems`
            return [why for case in cases_of(self.cases) if (why := pattern_warning(case.pattern))]
        return []

    @property
    def below(self) -> tuple[Translator, ...]:
        return self.members.nodes

    async def start(self) -> None:
        for _, message, hint in self.problems():
            raise ValueError(f"{self.name}: {message}: {hint}")
        self._scheduler.turn = self.seams.random.randrange(len(self.children))
        self._scheduler.rng.seed(self.seams.random.getrandbits(64))  # the seams make a system call per number
        self.members.owner_salt = self.seams.random.getrandbits(64).to_bytes(8, "big")
        self.tasks.start_daemon(advance_periodically(self.members))

    async def stop(self) -> None:
        await self.members.journal.close()
        await advance_generation(self.members)

    def _has_too_few(self, data_child: Translator, name: bytes) -> bool:
        """Return whether a new file with this name would get more replicas, regardless of which children are up."""
        members = self.members
        taking = [each for each in members.by_name if each not in {*members.draining, *self.read_only_subvolumes}]
        group = [members.by_name[each] for each in group_for(cases_of(self.cases), taking, name) if each in taking]
        return bool(group) and has_too_few(data_child, group, name)

    async def _note_if_too_few(self, data_child: Translator, name: bytes) -> None:
        """Warn and set a flag if a file is given a name whose pattern requires more replicas than its data child keeps.

        Many applications save under a temporary name first. Unless the operator is warned, the file keeps its single
        replica.
        """
        if not self.members.has_too_few_copies and self._has_too_few(data_child, name):
            fact = f"{host.fsdecode(name)!r} stays on {data_child.name}, with fewer replicas than its pattern requires"
            log.warning("%s: %s", self.name, one_line(fact, too_few_replicas(self.name).remedies))
            with best_effort(log):  # the next heal sets the flag
                await note_too_few_copies(self.members, True)

    # --- member events ------------------------------------------------------------------------------------------------

    def notify(self, event: Event) -> None:
        """Handle an event. Parents are notified of every member's state change, so that an afr above can heal."""
        if isinstance(event, ParentUp) and self._waits_for_members:
            self.tasks.start_daemon(self._stop_waiting())
        if isinstance(event, Contention) and self.members.leases.on_contention(event):
            return
        if event.source not in self.below or not isinstance(event, (ChildUp, ChildDown, ChildChanged)):
            super().notify(event)
            return
        self.members.state_changes += 1
        self.members.decisions.availability(event.source)
        self.members.leases.lose(event.source)
        if isinstance(event, ChildUp):
            self.members.epoch += 1
        self._notify_parents()
        if self.state is State.UP and not self.members.is_verified:
            self.tasks.start(self._refresh_members())

    async def _refresh_members(self) -> None:
        """Verify the members now, so that `status` reports an unmounted disk. If this fails, the next fop retries."""
        with best_effort(log):  # `diagnose` reports the error
            await verify_members(self.members)
            self.graph.node_changed()
            await replay_backlog(self.members)
        if self.members.quarantined.keys() != self._reported_quarantined:
            self._reported_quarantined = self.members.quarantined.keys()
            self._notify_parents()
        self.graph.node_changed()
        if self.members.quarantined and not self._is_reverifying:
            self._is_reverifying = True
            self.tasks.start_daemon(self._reverify_periodically())

    async def _reverify_periodically(self) -> None:
        """Verify the members periodically while a child is quarantined, as another client may accept its disk."""
        while self.members.quarantined:
            await self.seams.clock.sleep(REVERIFY_SECONDS)
            self.members.epoch += 1
            await self._refresh_members()
        self._is_reverifying = False

    @property
    def settled(self) -> bool:
        """False while the unify is verifying its members."""
        verification = self.members.verification
        is_done = (
            verification is not None and verification.settled and self.members.verified_epoch == self.members.epoch
        )
        return is_done or self.state is not State.UP

    async def _stop_waiting(self) -> None:
        await self.seams.clock.sleep(INITIAL_STATE_SECONDS)
        self._waits_for_members = False
        if self.state is State.UNKNOWN:
            self._notify_parents()

    @property
    def loss_state(self) -> LossState:
        """A served unify stays up when a child loses power, so a mirror above needs an alert to probe it again."""
        return LossState(alerts=self._power_losses)

    def _notify_parents(self) -> None:
        """Report the unify's state. It is up while the namespace and at least one child are up."""
        known, self._verifiers = self._verifiers, frozenset(unpack_verifiers(loss_state_of(self).verifiers))
        self._power_losses += not known <= self._verifiers
        if self._waits_for_members and any(node.state is State.UNKNOWN for node in self.below):
            return
        self._waits_for_members = False
        if self.namespace.state is State.UP and self.members.children_up:
            self.rise(ChildUp(self) if self.state is not State.UP else ChildChanged(self))
        elif self.state is not State.DOWN:
            offline = self.members.children_offline if self.namespace.state is State.UP else [self.namespace]
            self.rise(ChildDown(self, ", ".join(map(self.members.why_offline, offline))))

    # --- fops: entries; changes run in the graph's tasks, so they complete even if the caller is cancelled ------------

    def features(self, inherited: Features) -> Features:
        below = [features_of(node) for node in self.below]
        return Features(
            resolve=self._resolve,
            inline_contents=all(each.inline_contents for each in below),
            max_write=min(each.max_write for each in below),
            conditional_rename=all(each.conditional_rename for each in below),
        )

    def _resolve(self, call: Call, queries: Sequence[PathQuery], cached: bool) -> Awaitable[Resolved]:
        if not cached:
            return unresolved(queries)
        return ReadyReply([resolve_path(self.members, call, query) for query in queries])

    async def lookup(self, call: Call, loc: Loc) -> LookedUp:
        """Look up an object.

        A file that is offline, lost or on two children is still found, with attributes from the namespace and the
        location record; see `iatt_for` for the exceptions. Access to the data of a lost or duplicated file is EIO.
        """
        if not self.members.is_verified:
            await verify_members(self.members)
        try:
            found = await find(self.members, call, loc)
        except IntentPending:
            found = await self._find_settled(call, loc)
        if found.replaced_on is not None and not is_from_translator(call):
            found = await self._lookup_replacement(call, loc, found)
        if found.failure is not None:
            await note_if_lost(self.members, found)
            if is_from_translator(call):
                await raise_if_blaming(self.members, found)
        if not found.is_dir:
            held = None if found.held is None else found.held.xdata
            return LookedUp(iatt_for(call, found), found.entry.postparent, merged_xdata(found.entry.xdata, held))
        if self.self_heal not in SELF_HEAL_OFF:
            with best_effort(log):  # a problem on a child must not hide the directory
                await dir_heal.compare(self.members, loc, found.entry.iatt)
        entry = LookedUp(found.entry.iatt, found.entry.postparent, self.members.without_own(found.entry.xdata))
        return under_afr.with_verifier(self.members, await under_afr.with_suspect_flag(self.members, call, entry))

    async def _lookup_replacement(self, call: Call, loc: Loc, found: Found) -> Found:
        """Try to adopt a file that replaced `found` out of band, then look up `loc` again."""
        assert found.replaced_on is not None
        place = Loc(parent=loc.parent, name=loc.name)
        with best_effort(log):  # entries cannot be changed now; the next lookup retries
            await self.tasks.start(adopt_replacement(self.members, found.replaced_on, place, found.gfid))
        return await self._find_settled(call, loc)

    async def _find_settled(self, call: Call, loc: Loc) -> Found:
        return await read_settled(self.members, lambda: find(self.members, call, loc))

    def _change[R](self, work: Coroutine[Any, Any, R]) -> Awaitable[R]:
        """Run a change in a task of the graph, so that it completes even if the caller is cancelled."""
        self.members.change.resolve(None)
        return self.tasks.start(work)

    def create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Awaitable[Made]:
        refuse_reserved(call, loc)
        new = Create(self.members, self._scheduler, call, loc, flags, mode, umask, fd)
        return self._change(change_names(self.members, (loc,), new.make))

    def mknod(self, call: Call, loc: Loc, mode: int, rdev: int, umask: int) -> Awaitable[Made]:
        refuse_reserved(call, loc)
        new = Mknod(self.members, self._scheduler, call, loc, mode, rdev, umask)
        return self._change(change_names(self.members, (loc,), new.make))

    def mkdir(self, call: Call, loc: Loc, mode: int, umask: int) -> Awaitable[Made]:
        refuse_reserved(call, loc)
        return self._change(entry_ops.mkdir(self.members, call, loc, mode, umask))

    def symlink(self, call: Call, target: bytes, loc: Loc, umask: int) -> Awaitable[Made]:
        refuse_reserved(call, loc)
        new = Symlink(self.members, self._scheduler, call, loc, target, umask)
        return self._change(change_names(self.members, (loc,), new.make))

    def link(self, call: Call, old: Loc, new: Loc) -> Awaitable[Made]:
        refuse_reserved(call, new)
        return self._change(entry_ops.link(self.members, call, old, new))

    def unlink(self, call: Call, loc: Loc, xflags: int = 0) -> Awaitable[Removed]:
        return self._change(entry_ops.unlink(self.members, call, loc, xflags))

    def rmdir(self, call: Call, loc: Loc, xflags: int = 0) -> Awaitable[Removed]:
        return self._change(entry_ops.rmdir(self.members, call, loc, xflags))

    def rename(self, call: Call, old: Loc, new: Loc) -> Awaitable[Renamed]:
        refuse_reserved(call, new)
        return self._change(entry_ops.rename(self.members, call, old, new))

    async def getxattr(self, call: Call, loc: Loc, name: str | None) -> Xattrs:
        if name is not None and addresses_journal(call, loc.gfid, name):
            return await (await place_of_journal(self.members, call)).getxattr(call, loc, name)
        if name in (LOST_KEY, REMEMBERED_KEY):
            return await under_afr.unreachable_xattr(self.members, call, loc, name)
        return await super().getxattr(call, loc, name)

    async def removexattr(self, call: Call, loc: Loc, name: str) -> Acknowledged:
        if addresses_journal(call, loc.gfid, name):
            return await (await place_of_journal(self.members, call)).removexattr(call, loc, name)
        return await super().removexattr(call, loc, name)

    def setxattr(self, call: Call, loc: Loc, values: Mapping[str, bytes], flags: int = 0) -> Awaitable[Acknowledged]:
        if SUSPECT_KEY in values:
            return under_afr.clear_suspect_flag(self.members, call, values)
        return super().setxattr(call, loc, values, flags)

    # --- fops: attributes --------------------------------------------------------------------------------------------

    def stat(self, call: Call, loc: Loc) -> Awaitable[Attributes]:
        return file_ops.stat(self.members, call, loc)

    def fstat(self, call: Call, fd: Fd) -> Awaitable[Attributes]:
        return file_ops.fstat(self.members, call, fd)

    def access(self, call: Call, loc: Loc, mask: int) -> Awaitable[Acknowledged]:
        return self.namespace.access(call, loc, mask)

    def setattr(self, call: Call, loc: Loc, new: NewAttributes) -> Awaitable[Changed]:
        return self._change(file_ops.setattr(self.members, call, loc, new))

    def fsetattr(self, call: Call, fd: Fd, new: NewAttributes) -> Awaitable[Changed]:
        return self._change(file_ops.fsetattr(self.members, call, fd, new))

    async def statfs(self, call: Call, loc: Loc) -> Space:
        """Return the total of the children that are up or, with `HOLDER_KEY`, the space of a file's data child."""
        if call.asked(HOLDER_KEY) is not None and loc.gfid != ROOT_GFID:
            data_child, _ = await place_of(self.members, call, loc)
            space = await data_child.statfs(call.with_xdata(None), ROOT_LOC)
            return attrs.evolve(space, xdata={HOLDER_KEY: data_child.name.encode()})
        return total_space(await self.members.ask_children(Translator.statfs, call, ROOT_LOC))

    # --- fops: directories -------------------------------------------------------------------------------------------

    async def opendir(self, call: Call, loc: Loc, fd: Fd) -> Acknowledged:
        await verify_members(self.members)
        reply = await self.namespace.opendir(call, loc, fd)
        opened(self.members, fd, 0, self.namespace, self.members.leases.number)
        return reply

    def readdir(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        return listed(self.namespace, False, call, fd, size, offset)

    def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        return readdir.readdirp(self.members, call, fd, size, offset)

    async def fsyncdir(self, call: Call, fd: Fd, datasync: int = 0) -> Acknowledged:
        return await sync_pool_directory([self.namespace], self.children, call, fd, datasync)

    # --- fops: entry locks, which belong to a directory and so to the namespace ---------------------------------------

    def entrylk(
        self, call: Call, domain: str, loc: Loc, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Awaitable[Acknowledged]:
        return self.namespace.entrylk(call, domain, loc, name, command, type)

    def fentrylk(
        self, call: Call, domain: str, fd: Fd, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Awaitable[Acknowledged]:
        return self.namespace.fentrylk(call, domain, fd, name, command, type)

    def release(self, fd: Fd) -> None:
        state: Opened | None = fd.slots.pop(self, None)
        closed(self.members, fd)
        if state is None:
            super().release(fd)
        else:  # it is open on this node only, and there may be many nodes
            state.lease.place.release(fd)

    def forget(self, gfid: Gfid) -> None:
        self.members.inodes.forget(gfid)
        super().forget(gfid)
