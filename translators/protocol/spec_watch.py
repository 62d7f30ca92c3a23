"""protocol/spec-watch: follows glusterd's change notifications and switches to the volume's new spec."""

import errno
import math
from collections.abc import Sequence
from typing import Any, ClassVar

import anyio
import attrs

from volgraph import volspec
from volgraph.graph import (
    FOPS,
    ROOT_LOC,
    Call,
    ChangesWanted,
    ChildDown,
    ChildUp,
    Event,
    Graph,
    Loc,
    ObjectsChanged,
    ParentUp,
    ProtocolError,
    ReplyFuture,
    State,
    Translator,
    Xattrs,
    children_first,
    fail,
    link,
    option,
)
from volgraph.graph import options as kinds
from volgraph.graph.admin import Diagnosable
from volgraph.graph.graph import inherited_fops
from volgraph.graph.linking.render import options_set
from volgraph.graph.logs import get_logger
from volgraph.graph.options import Converted
from volgraph.graph.status import Impact, Problem, Remedy, remedies_of
from volgraph.volspec import Option, Spec, SpecError, Volume, Word, parse
from volgraph.volspec.reading import SCHEME

from ..base.exchange import Exchange
from ..features.read_only import CHANGING_FOPS
from ..storage.changelog import DIRTY_KEY, XATTROP_KEY
from .client.client import Client
from .client.connection import Calls
from .client.handshake import ask_for_spec, connect
from .client.xdata import WITH_KEYS, for_bricks, for_mirror
from .wire import handshake
from .wire.xdr import Reader

log = get_logger()

# --- validating and completing fetched specs --------------------------------------------------------------------------

LOCAL_ONLY_TYPES = frozenset(("storage/posix", "protocol/server", "features/follow"))
"""Types that a fetched spec may not use, because a server could reach a local directory or cloud credentials."""


def refuse_local_types(spec: Spec, source: str) -> None:
    """Raise `SpecError` if a fetched spec uses a type in `LOCAL_ONLY_TYPES`."""
    refused = [volume for volume in spec.volumes.values() if volume.type.text in LOCAL_ONLY_TYPES]
    if refused:
        hint = "save the spec to a file, review it, and open that file"
        raise SpecError(
            volspec.Problem(
                f"a fetched spec may not use {each.type.text}", source, each.type.position, each.name.text, hint
            )
            for each in refused
        )


def add_watch(spec: Spec, host: str, port: int, key: str) -> None:
    """Complete a spec that glusterd has generated, and add a top node that follows its changes."""
    complete(spec, host)
    name = f"{spec.top}-watched"
    values = {"remote-host": host, "remote-port": str(port), "volfile-id": key, "bricks": ",".join(bricks_of(spec))}
    options = tuple(Option(Word(option), Word(value)) for option, value in values.items())
    spec.volumes[name] = Volume(Word(name), Word("protocol/spec-watch"), options, (Word(spec.top),))
    spec.top = name


def complete(spec: Spec, host: str) -> None:
    """Add the options that a spec from glusterd omits.

    - A client without a host connects to the host that supplied the spec.
    - An afr accepts every brick. glusterd never starts a brick on the wrong disk, and it flags each brick that it adds
      or replaces for healing. An afr that also checked membership would quarantine those bricks until the operator
      accepted them, and could not start while one is down.
    - An afr follows the blame rules, as GlusterFS's clients do. `afr-pending-xattr` implies that, if it is set.
    """
    spec.volumes.update({name: _completed(volume, host) for name, volume in spec.volumes.items()})


def _completed(volume: Volume, host: str) -> Volume:
    written = volume.option_map
    implied: dict[str, str] = {}
    if volume.type.text == "protocol/client":
        implied["remote-host"] = host
    elif volume.type.text in ("cluster/afr", "cluster/replicate"):
        implied["known-children"] = "off"
        if "afr-pending-xattr" not in written:
            implied["strict-writes"] = "off"
    missing = [Option(Word(key), Word(value)) for key, value in implied.items() if key not in written]
    return attrs.evolve(volume, options=(*volume.options, *missing))


# --- the translator ---------------------------------------------------------------------------------------------------

FIRST_SECONDS = 1.0
"""Delay before watching a freshly fetched spec. A command that finishes sooner needs no watch."""
PAUSE_SECONDS = 3.0
NEXT_HOST_SECONDS = 2.0
"""Connect connect_seconds in the first pass over the servers, after which the next one is tried."""
ANSWER_SECONDS = 20.0
START_SECONDS = 20.0
"""How long the changed volume may take to come up."""
AGAIN_SECONDS = 10.0
"""Delay before retrying a volume that did not come up."""
QUIET_SECONDS = 3.0
"""How long to wait for the remaining bricks to report their state once the volume is up."""
NO_SUCH_KEY = "user.volgraph-nothing"


@attrs.define(eq=False, repr=False, on_setattr=attrs.setters.NO_OP)
class SpecWatch(Exchange, Diagnosable):
    """Switch to a volume's new spec when glusterd changes it.

        volume watched
          type protocol/spec-watch
          option remote-host server.example
          option volfile-id photos
          option bricks photos-client-0,photos-client-1
          subvolumes photos
        end-volume

    glusterd notifies its clients when a volume changes. A client that kept the old spec would write only to the old
    replicas. These do not blame a replica that they do not know, so its files would be missing on the new replica and
    in other clients' listings. Changes therefore wait until the volume is up with its new spec. Open files stay open,
    and keep their fcntl locks. If the volume has new bricks that cannot be used yet, changes fail with EROFS.

    A saved spec may already be outdated when it is opened, so the volume is not used until glusterd has confirmed it.
    If `remote-host` does not reply, the hosts of the bricks are queried.

    A volume that is opened as `gluster://HOST/ID` gets this type on top if glusterd has generated its spec.
    """

    remote_host: str = option(kinds.address, help="the host that runs glusterd")
    remote_port: int = option(kinds.integer(1, 65535), default=handshake.PORT, help="the port of glusterd")
    volfile_id: str = option(kinds.text, help="the name of the volume")
    bricks: Converted[tuple[str, ...]] = option(kinds.words(), help="the names of the bricks in the spec")

    has_other_users: ClassVar[bool] = True

    _no_changes: ReplyFuture[None] | None = attrs.field(init=False, default=None)
    """Set while the current child must not make changes. Modifying fops wait for it."""
    _changes_wanted: bool = attrs.field(init=False, default=False)
    _watching: bool = attrs.field(init=False, default=False)
    _read_only: str = attrs.field(init=False, default="")
    """Why the volume is currently read-only, or ""."""
    _unconfirmed: Problem | None = attrs.field(init=False, default=None)
    """Why the spec could not be confirmed."""
    _outdated: bool = attrs.field(init=False, default=False)
    """True if the volume has changed and its new spec is not in use yet."""
    _notified: ReplyFuture[None] = attrs.field(init=False, factory=ReplyFuture)
    """Settled by the next notification from glusterd or by the end of the connection."""
    _confirmed: bool = attrs.field(init=False, default=False)
    """True once glusterd has confirmed that the child has the volume's bricks. Until then the node is not up."""

    def notify(self, event: Event) -> None:
        if isinstance(event, ParentUp) and not self._watching:
            spec = self.graph.spec if isinstance(self.graph, Graph) else None
            self._watching, self._confirmed = True, spec is not None and spec.filename.startswith(SCHEME)
            self.tasks.start_daemon(self._watch())
        self._changes_wanted |= isinstance(event, ChangesWanted)
        # Other sources are the old child as it stops, and the new one as it starts.
        if not event.rises or (self._confirmed and event.source is self.child):
            super().notify(event)

    async def _wait_for_child(self, name: str, args: Any) -> None:
        await super()._wait_for_child(name, args)
        while self._no_changes is not None and name in CHANGING_FOPS:
            await self._no_changes
            await super()._wait_for_child(name, args)
        if not self._confirmed:
            raise fail(errno.ENOTCONN, self.name)
        if self._read_only and name in CHANGING_FOPS:
            raise OSError(errno.EROFS, self._read_only)

    async def _forward(self, name: str, args: Any, kwargs: Any) -> Any:
        if name in WITH_KEYS or kwargs:
            args = [for_bricks(name, each) for each in args]
            kwargs = {key: for_bricks(name, each) for key, each in kwargs.items()}
        elif args[0].xdata:
            args = for_bricks(name, args[0]), *args[1:]
        reply = await super()._forward(name, args, kwargs)
        for_mirror(reply)
        return reply

    async def getxattr(self, call: Call, loc: Loc, name: str | None) -> Xattrs:
        """Forward getxattr, but fail queries for the heal index with ENODATA.

        The bricks index only the volume's own changelog. A mirror above would find none of its entries there and
        conclude that everything is healed.
        """
        if name in (XATTROP_KEY, DIRTY_KEY):
            raise fail(errno.ENODATA, name)
        reply: Xattrs = await self._forward("getxattr", (call, loc, name), {})
        return reply

    async def _watch(self) -> None:
        if self._confirmed:
            await self.seams.clock.sleep(FIRST_SECONDS)
        connect_seconds = NEXT_HOST_SECONDS
        while True:
            errors, remedies = list[str](), list[Remedy]()
            for host in self._hosts():
                try:
                    await self._listen(host, connect_seconds)
                    break
                except (OSError, ProtocolError) as error:
                    if isinstance(error, FileNotFoundError):
                        error.strerror = f"no volume {self.volfile_id}"
                        remedies.append(Remedy("to list the volumes", ("gluster", "volume", "list"), host))
                    remedies += remedies_of(error)
                    errors.append(f"{host}: {getattr(error, 'strerror', None) or str(error) or 'no reply'}")
            else:
                self._stay_down(
                    f"no glusterd reports the current bricks of {self.volfile_id} ({'; '.join(errors)})", *remedies
                )
            connect_seconds = ANSWER_SECONDS
            await self.seams.clock.sleep(PAUSE_SECONDS)

    def _hosts(self) -> list[str]:
        """Return the hosts to ask for the spec. Every server of a cluster can supply it."""
        of_bricks = [node.endpoint.host for node in children_first(self.child) if isinstance(node, Client)]
        return list(dict.fromkeys([self.remote_host, *of_bricks]))

    async def _listen(self, host: str, connect_seconds: float) -> None:
        """Check the spec for changes now and after each notification from glusterd, until the connection ends."""
        calls = Calls(self, self.seams.clock.monotonic, 0, 0)
        try:
            with anyio.fail_after(connect_seconds):
                await connect(self.seams.network, host, self.remote_port, calls)
            while not calls.ended.settled:
                self._notified = ReplyFuture()
                with anyio.fail_after(ANSWER_SECONDS):
                    text = await ask_for_spec(calls, self.volfile_id)
                await self._follow(text)
                with anyio.move_on_after(AGAIN_SECONDS if self._outdated else math.inf):
                    await self._notified
        finally:
            calls.end("the spec is no longer watched")

    def _confirm(self) -> None:
        """Start using the child, and report its current state to the parents."""
        if not self._confirmed:
            self._confirmed = True
            if self.child.state is not State.UNKNOWN:
                self.rise(ChildUp(self) if self.child.state is State.UP else ChildDown(self, self.child.down_reason))

    def _stay_down(self, why: str, *remedies: Remedy) -> None:
        """Report the node as down if the spec is unconfirmed.

        A saved spec may lack bricks. Files on them would appear to be missing and could be created a second time.
        """
        if not self._confirmed and why != self.down_reason:
            self._unconfirmed = Problem("spec-unconfirmed", self.name, why, remedies, Impact.OFFLINE)
            self.rise(ChildDown(self, why))

    def connection_ended(self, calls: Calls, reason: str) -> None:
        self._notified.resolve(None)

    def called_back(self, procedure: int, reader: Reader) -> None:
        if procedure == handshake.SPEC_CHANGED:
            self._notified.resolve(None)
            self.graph.node_changed()  # an attempt that is waiting for its bricks may also be outdated

    # --- diagnosis ---------------------------------------------------------------------------------------------------

    def diagnose(self) -> Sequence[Problem]:
        if not self._confirmed:
            return [self._unconfirmed] if self._unconfirmed else ()
        if self._read_only:
            return [Problem("spec-outdated", self.name, f"{self.volfile_id} is read-only: {self._read_only}")]
        return ()

    async def investigate(self) -> Sequence[Problem]:
        """Report if an administrator has made the volume read-only.

        GlusterFS bricks reveal this only by refusing a change, so this removes an xattr that does not exist.
        """
        bricks = [node for node in children_first(self) if node.name in self.bricks and node.state is State.UP]
        for brick in bricks:
            try:
                await brick.removexattr(Call(), ROOT_LOC, NO_SUCH_KEY)
            except OSError as error:
                if error.errno == errno.EROFS:
                    continue
            return ()
        command = ("gluster", "volume", "set", self.volfile_id, "features.read-only", "off")
        remedies = (
            Remedy("to allow changes, on a server of the cluster", command),
            Remedy("if features.worm is on, turn that off"),
        )
        return [Problem("volume-read-only", self.name, f"{self.volfile_id} is read-only", remedies)] if bricks else ()

    # --- switching to a new spec --------------------------------------------------------------------------------------

    async def _follow(self, text: str) -> None:
        """Switch to the spec in `text` if it differs materially from the current one."""
        self._outdated = True
        try:
            spec = parse(text)
            refuse_local_types(spec, self.volfile_id)
            complete(spec, self.remote_host)
            bricks = bricks_of(spec)
            new = link(spec, seams=self.seams)
        except SpecError as error:
            self._refuse_changes(
                f"the volume has changed, and its new spec cannot be used: {error.problems[0].message}"
            )
            return
        if essence(new.top) == essence(self.child):
            self._outdated, self._read_only = False, ""
            self._confirm()
            return
        added = sorted(set(bricks) - set(self.bricks))
        self._no_changes = ReplyFuture() if added else None
        try:
            why_not = await self._start(new)
            if not why_not:
                self._confirmed = True
                await self._exchange(new.top)
                self.bricks, self._outdated, self._read_only = tuple(bricks), False, ""
                log.info("%s: the volume has changed; switched to its new spec", self.volfile_id)
            elif added:
                names = ", ".join(added)
                self._refuse_changes(f"the volume has new bricks ({names}) that cannot be used yet: {why_not}")
            else:
                self._confirm()
        finally:
            if self._no_changes is not None:
                waiting, self._no_changes = self._no_changes, None
                waiting.resolve(None)

    async def _exchange(self, new: Translator) -> None:
        """Replace the child with `new`, which must be up. Calls that do not finish in time fail with ENOTCONN."""
        graph, old = self.graph, self.child
        assert isinstance(graph, Graph)
        try:
            await self.hold()
            await self.flush_files()
            lost = await self.open_files(new)
            graph.exchange_child(self, new)
            self.switch_to(new, lost)
            self.close_files(old)
            await graph.stop_below(old)
            await self.lock_again()
        finally:
            self.resume()
        if self._changes_wanted:
            new.notify(ChangesWanted(self))
        if self.state is not State.UP:
            self.rise(ChildUp(self))
        self.rise(ObjectsChanged(self))

    def _refuse_changes(self, why: str) -> None:
        if not self._confirmed:
            self._stay_down(why)
        elif why != self._read_only:
            self._read_only = why
            log.warning("%s: %s", self.volfile_id, why)

    async def _start(self, new: Graph) -> str:
        """Start the changed volume alongside the old one. Return "" if it comes up; else stop it and return why."""
        graph = self.graph
        assert isinstance(graph, Graph)
        nodes = new.nodes
        try:
            await graph.start_beside(self, new)
        except OSError as error:  # for example, a missing certificate
            return f"{error.strerror}: {error.filename}" if error.filename else str(error)
        try:
            with anyio.move_on_after(START_SECONDS):
                while new.top.state is not State.UP and not self._notified.settled:
                    if new.top.state is State.DOWN and not self._confirmed:
                        break  # the application is waiting to learn whether the volume is up
                    await graph.next_change()
            with anyio.move_on_after(QUIET_SECONDS):
                while any(node.state is State.UNKNOWN or not node.settled for node in nodes):
                    await graph.next_change()
        except BaseException:
            await graph.stop_below(new.top)
            raise
        if new.top.state is State.UP:
            return ""
        await graph.stop_below(new.top)
        return new.top.down_reason or "they do not reply"


NOT_COMPARED = frozenset(("self-heal-daemon",))
"""Options that `essence` ignores. A command that heals turns off `self-heal-daemon` for itself."""


def essence(top: Translator) -> list[Any]:
    """Return a comparable summary of a graph: the name, type, options and children of all but pass-through nodes."""

    def options(node: Translator) -> dict[str, Any]:
        return {key: value for key, value in options_set(node).items() if key not in NOT_COMPARED}

    def is_pass_through(node: Translator) -> bool:
        return "*" in node.ignored_options and set(inherited_fops(type(node))) == set(FOPS)

    def used(node: Translator) -> Translator:
        while is_pass_through(node):
            node = node.child
        return node

    nodes = [node for node in children_first(top) if not is_pass_through(node)]
    return [(node.name, type(node), options(node), [used(child).name for child in node.below]) for node in nodes]


def bricks_of(spec: Spec) -> list[str]:
    """Return the names of the bricks below a spec's clusters. The client for the snapshot daemon is not a brick."""
    clusters = [volume for volume in spec.volumes.values() if volume.type.text.startswith("cluster/")]
    below = [spec.volumes[child.text] for cluster in clusters for child in cluster.subvolumes]
    for volume in below:  # extended in the loop: performance.parallel-readdir inserts a layer above each brick
        if volume.type.text.startswith("performance/"):
            below += [spec.volumes[child.text] for child in volume.subvolumes]
    return [volume.name.text for volume in below if volume.type.text == "protocol/client"]
