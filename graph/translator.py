"""`Translator`: a node of the graph, with its children, parents, options, start and stop. Its fops are those of `Fops`.

Nodes tell each other by events whether they can be used. `Translator.notify` is synchronous.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from enum import Enum
from typing import Any, ClassVar, Protocol, Self

import attrs

from ._attrs import define
from .class_checks import refuse_hidden_names, refuse_undecorated, remember_source, warn_of_misspelt_fops
from .features import NO_OBJECT as NO_OBJECT
from .features import Paths, Seen, Way, look_along, withdraw_shortcuts
from .fops import FOPS, Fops
from .replies import LookedUp
from .runtime.futures import ReadyReply
from .runtime.seams import Seams
from .runtime.tasks import Tasks
from .types import Call, Fd, Gfid, Iatt, Loc

# --- capabilities -----------------------------------------------------------------------------------------------------
# What a node can do for its parent. `checks` refuses a graph in which a child lacks what its parent needs.


class Capability(Enum):
    PARTIAL_WRITES = "writes at any offset"
    XATTRS = "extended attributes"
    XATTROP = "atomic counters in extended attributes"
    HARD_LINKS = "hard links"
    LOCKS = "inodelk and entrylk"
    ATOMIC_RENAME = "atomic rename"


EVERYTHING = frozenset(Capability)


# --- translator (main) ------------------------------------------------------------------------------------------------

IN_SPEC = "in the spec"
"""How a `way_back` says where a person corrects something. The commands put the name of the spec in its place."""
ELSEWHERE = f"if it is elsewhere now, correct its directory {IN_SPEC}"
"""How a `way_back` ends if a disk may have moved: else waiting for it helps, too."""
FIRST_RELEASE = "served by the first release of volgraph"
"""In the `health` of a client."""
MAKE_WRITABLE = "make its disk writable: mount -o remount,rw "
"""How the `way_back` of a disk that can only be read begins. The mount point follows."""


class State(Enum):
    """What a node has told its parents."""

    UNKNOWN = "unknown"
    UP = "up"
    DOWN = "down"


class GraphServices(Protocol):
    """What the graph does for its nodes. A node knows no more of it."""

    @property
    def seams(self) -> Seams: ...
    @property
    def tasks(self) -> Tasks: ...
    @property
    def has_door(self) -> bool: ...
    @property
    def brief(self) -> bool: ...
    @property
    def patient(self) -> bool: ...
    @property
    def serves(self) -> bool: ...

    def node_changed(self) -> None:
        """Wake all that wait in `next_change`: the state of a node, or of something below it, has changed."""

    async def next_change(self) -> None:
        """Return at the next call of `node_changed`."""


def as_node(value: object) -> Translator:
    """The value, if it is a translator. A name or a class in its place would fail later, far from the mistake."""
    if isinstance(value, Translator):
        return value
    raise TypeError(f"a translator is wanted, such as Memory('a'), not {value!r:.80}")


def _as_tuple(children: Iterable[Translator]) -> tuple[Translator, ...]:
    if isinstance(children, str) or not isinstance(children, Iterable):
        raise TypeError("the children of a translator stand in a list: write [child]")
    return tuple(map(as_node, children))


def _is_text(node: Any, attribute: Any, name: Any) -> None:
    """A TypeError says at once what was forgotten. Later errors would have no name to print."""
    refuse_undecorated(type(node))
    warn_of_misspelt_fops(type(node))
    if not isinstance(name, str):
        kind = type(node).__name__
        raise TypeError(f"the first argument of {kind} is its name: {kind}('some-name', ...)")


@attrs.define(eq=False, slots=False)
class Translator(Fops):
    """A node of the graph. Subclasses are decorated with `@attrs.define(eq=False)` where they declare options."""

    name: str = attrs.field(validator=_is_text)
    children: tuple[Translator, ...] = attrs.field(default=(), converter=_as_tuple)

    parents: list[Translator] = attrs.field(init=False, factory=list, repr=False)
    state: State = attrs.field(init=False, default=State.UNKNOWN, repr=False)
    down_reason: str = attrs.field(init=False, default="", repr=False)
    type_name: str = attrs.field(init=False, repr=False)
    """The type as the spec writes it. For a node made in Python: what its class says, or the name of the class."""
    hearers: dict[Callable[[ObjectsChanged], None], str] = attrs.field(init=False, factory=dict, repr=False)
    """Who wants to know of each change of the volume that another client makes, and the own client: see `hearing`."""
    _graph: GraphServices | None = attrs.field(init=False, default=None, repr=False)

    children_allowed: ClassVar[tuple[int, int | None]] = (1, 1)
    """The least and the greatest number of children (None: no limit)."""
    children_hint: ClassVar[str] = "add or remove names on its subvolumes line"
    """What to do about a wrong number of children."""
    loses: ClassVar[frozenset[Capability]] = frozenset()
    """Capabilities of the children that this node does not pass on."""
    needs: ClassVar[frozenset[Capability]] = frozenset()
    """Capabilities that every child must have. A graph where one lacks them is refused."""
    exclusive: ClassVar[bool] = False
    """True if the node keeps state on the volumes below it that a second such node would contradict, as a mirror does.
    A graph in which two of them share a volume is refused, unless one uses it only through the other."""
    leaf_capabilities: ClassVar[frozenset[Capability]] = frozenset()
    """Capabilities of a node without children."""
    ignored_options: ClassVar[frozenset[str]] = frozenset()
    """Options that GlusterFS knows and this type does not use: accepted with a warning. `*` stands for any text."""
    remote: ClassVar[bool] = False
    """True if another process answers the fops, perhaps on another machine."""
    listens: ClassVar[bool] = False
    """True if the node binds a port and exports the volumes below it to other machines."""
    waits_in_any_task: ClassVar[bool] = False
    """True if the fops begin no time limit and no cancel scope, which belong to one task: then a caller may call a fop
    in one task and await the answer in another one."""
    gives_back_fds: ClassVar[bool] = False
    """True if a fop that opens an fd leaves nothing open when it fails, or when its caller is cancelled. Then a caller
    needs no task that waits for its end."""
    exchanges_child: ClassVar[bool] = False
    """True if the node may put others in the place of its only child while the graph is open."""
    has_other_users: ClassVar[bool] = False
    """True if other programs change the files below this node, as the mounts of a GlusterFS cluster do. They leave no
    marks for a mirror above it."""
    bytes_at_once: ClassVar[int] = 0
    """How much one writev may have, if that is more than the children take."""
    listed_at_once: ClassVar[int] = 0
    """The best size of a readdirp for all names of a directory, if the node has several children."""
    warning: ClassVar[str] = ""
    """Shown to the author of a spec that uses this type."""

    _hands_all_on: ClassVar[bool] = True
    """True if a class hands on every fop unseen."""
    declared_type: ClassVar[str | None] = None
    """What a class says with `type_name = "my/type"`. attrs takes that away from the class, as it is a field, too."""

    @type_name.default
    def _class_name(self) -> str:
        return self.declared_type or type(self).__name__

    def __new__(cls, /, *args: Any, **kwargs: Any) -> Self:
        """Keep the arguments. Programs share a volume only if they have made its nodes alike."""
        if "_hands_all_on" not in vars(cls):  # only now: a decorator may add fops after the class is made
            cls._hands_all_on = all(getattr(cls, name) is getattr(Translator, name) for name in ("relay", *FOPS))
            withdraw_shortcuts(cls, Translator)
        node = super().__new__(cls)
        object.__setattr__(node, "_made_with", (args, kwargs))
        return node

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        remember_source(cls)
        if isinstance(named := vars(cls).get("type_name"), str):
            cls.declared_type = named

    def __attrs_post_init__(self) -> None:
        """Called at the end of `__init__`. A subclass may prepare its own state here, decorated or not: attrs calls
        this method only if it is there when it makes `__init__`."""

    @classmethod
    def __attrs_init_subclass__(cls) -> None:
        refuse_hidden_names(cls, Translator)

    # --- the node in its graph ---------------------------------------------------------------------------------------

    @property
    def child(self) -> Translator:
        """The only child."""
        (only,) = self.children
        return only

    @property
    def below(self) -> tuple[Translator, ...]:
        """Every node that this one calls: its children, and nodes that an option names (unify's namespace)."""
        return self.children

    @property
    def settled(self) -> bool:
        """False while the node does not know yet what to tell its parents. `Graph.heard_from_all` waits for it."""
        return True

    @property
    def may_start(self) -> bool:
        """True while the node is down because no server runs at its address, or the volume there is not up yet. A
        `patient` graph waits for it."""
        return False

    @property
    def kept_out(self) -> Mapping[str, str]:
        """By the name of each child that is up and that this node does not use: why, and what a person does about
        it."""
        return {}

    @property
    def whole_files(self) -> bool:
        """True if a `mknod` may bring the contents of the file, and a small file may be read without an open (see the
        module `whole_files`). A translator that only hands everything on does what its child does."""
        return self._hands_all_on and len(self.children) == 1 and self.children[0].whole_files

    @property
    def flush_only_unlocks(self) -> bool:
        """True if `flush` does nothing but release fcntl locks. A client that has asked for none then need not send
        it."""
        hands_it_on = type(self).flush is Translator.flush and type(self).relay is Translator.relay
        return hands_it_on and len(self.children) == 1 and self.children[0].flush_only_unlocks

    @property
    def graph(self) -> GraphServices:
        if self._graph is None:
            raise RuntimeError(f"{self.name} is not part of a graph yet")
        return self._graph

    @property
    def seams(self) -> Seams:
        return (self._graph or self.graph).seams

    @property
    def tasks(self) -> Tasks:
        return (self._graph or self.graph).tasks

    @classmethod
    def takes(cls, children: int) -> bool:
        """True if a node of this type may have that many children."""
        low, high = cls.children_allowed
        return low <= children and (high is None or children <= high)

    def problems(self) -> Sequence[tuple[str | None, str, str]]:
        """Options that contradict each other: the option at fault (or None), a message and a hint for each problem."""
        return ()

    def warnings(self) -> Sequence[str]:
        """Settings that are allowed, but have a consequence that the author of the spec should know."""
        return ()

    def claim_disk(self) -> None:
        """Lock what one program at a time may have, and change nothing. Every node is asked before the first one
        starts: so a program that comes second has touched no disk when it finds one taken. EBUSY."""

    def unclaim_disk(self) -> None:
        """Let go of what `claim_disk` has locked, as this node will not start."""

    async def start(self) -> None:
        """Get ready. All nodes below have started. An error here ends the start of the whole graph."""

    async def stop(self) -> None:
        """Release all that `start` took. All nodes above have stopped. Also called after a `start` that failed."""

    def notify(self, event: Event) -> None:
        """Receive an event. By default it is passed on: upwards to the parents, or downwards to the nodes below.

        A node with several children overrides this, and calls `rise` only when its *own* state changes.
        """
        if event.rises:
            self.rise(event)
        else:
            for node in self.below:
                node.notify(attrs.evolve(event, source=self))

    @property
    def exported_by(self) -> Translator | None:
        """The server above this node, if the node is part of an exported volume."""
        above = (parent if parent.listens else parent.exported_by for parent in self.parents)
        return next((server for server in above if server is not None), None)

    @property
    def served_volume(self) -> tuple[str, str] | None:
        """The server and the volume there, if this node stands for one."""
        return None

    @property
    def way_back(self) -> str:
        """What a person does about a node that is down, such as `start the server on nas`; "" if it cannot tell."""
        return ""

    def rise(self, event: Event) -> None:
        """Send an event to the parents. ChildUp and ChildDown also set this node's own state."""
        if isinstance(event, ChildUp):
            self.state, self.down_reason = State.UP, ""
        elif isinstance(event, ChildDown):
            self.state, self.down_reason = State.DOWN, event.reason
        for parent in self.parents:
            parent.notify(attrs.evolve(event, source=self))
        if isinstance(event, ObjectsChanged):
            for heard, client in list(self.hearers.items()):
                if not client or client != event.client:
                    heard(event)
        elif self._graph is not None:
            self._graph.node_changed()

    def detours(self) -> Mapping[str, Callable[..., Awaitable[Any]]]:
        """Fops, by name, that this one node answers by other functions than the methods of its class. Asked for when
        the graph is entered. So a feature that few nodes use (a thread for each call) costs the others nothing."""
        return {}

    # --- what a node can tell at once --------------------------------------------------------------------------------

    @property
    def locks_at_once(self) -> bool:
        """True if only this graph can hold locks here, and a lock that is free is granted within the call. A mirror
        then need not lock a file before another part of it wants that lock."""
        return False

    @property
    def refuses_others(self) -> bool:
        """True if a rename is refused when another object stands at the new name than the caller expects (see
        `missed`). Then a mirror need not look there first."""
        return False

    def glance(self, call: Call, loc: Loc, path: bytes) -> Iatt | None:
        """What a lookup of `path` would find at this moment, if the node can tell without waiting and without doubt:
        the attributes of the object, or `NO_OBJECT` if the name is free. None: it cannot, and the caller looks up.

        `path` begins below the root of the volume, and is empty for the root. It has no slash at its ends, and no `.`
        or `..`. `loc` is what the caller remembers: `parent` is the directory that was at the path without its last
        name, and `gfid` the directory that was at the path itself, if there was one. The node must find out whether
        that is still so.

        A node with one child that hands on `lookup` unseen hands on this call, too.
        """
        return None

    @property
    def takes_glances(self) -> bool:
        """True if `glances` may have answers now."""
        return "glances" in self.__dict__ and self.children[0].takes_glances

    def glances(self, call: Call, paths: Paths) -> Awaitable[Seen]:
        """As `glance`, for several paths, and for a caller that can wait for a server (see the module `glances`). It is
        handed on in the same way."""
        return ReadyReply([None] * len(paths))

    @property
    def checks_free_paths(self) -> bool:
        """True if a file may be made without a look at its path (see the module `free_paths`). A translator that only
        hands everything on does what its child does."""
        return self._hands_all_on and len(self.children) == 1 and self.children[0].checks_free_paths

    def lookup_along(self, call: Call, way: Way) -> Awaitable[LookedUp]:
        """Look up the last place of a way. ESTALE: a directory on it has moved, or the copies of the node do not agree.
        Then the caller looks up one name after the other. Other errors are those of `lookup`."""
        return look_along(self, call, way)

    # --- callbacks: synchronous, without a reply, passed on to every node below --------------------------------------

    def release(self, fd: Fd) -> None:
        """An fd (of a file or directory) is closed for good: drop its slot."""
        fd.slots.pop(self, None)
        for node in self.below:
            node.release(fd)

    def forget(self, gfid: Gfid) -> None:
        """No node above uses the object any more: its inode context may be dropped."""
        for node in self.below:
            node.forget(gfid)

    def disconnect(self, client: str) -> None:
        """A client is gone: release the locks that it holds, and cancel those that it waits for."""
        for node in self.below:
            node.disconnect(client)


# --- events ----------------------------------------------------------------------------------------------------------


@define(eq=False)
class Event:
    """`source` is the node that sends the event: for a parent, the child that it comes from."""

    source: Translator
    rises: ClassVar[bool] = True
    """Events travel in one direction: True from the children to the parents, False the other way."""


@define(eq=False)
class ChildUp(Event):
    """The child answers fops from now on."""


@define(eq=False)
class ChildDown(Event):
    """The child answers ENOTCONN until its next ChildUp. `reason` is a text for people."""

    reason: str = ""


@define(eq=False)
class ChildChanged(Event):
    """The child stays up, but a node below it came or went: an afr above may have to heal."""


@define(eq=False)
class Contention(Event):
    """Another client waits for a lock that `client` holds on `gfid`. Entry locks have a `name` (empty: all names)."""

    gfid: Gfid
    domain: str
    name: bytes | None = None
    client: str = ""


@define(eq=False)
class ObjectsChanged(Event):
    """What clients have cached of these objects is outdated. It is told only where it is wanted (see `hearing`).

    `objects`: each a gfid and b"", or the gfid of a directory and a name in it. None at all: any object may have
    changed, as the node could not be told for a while. `client` has made the change, if it is one of this process or of
    this server.
    """

    objects: tuple[tuple[Gfid, bytes], ...] = ()
    client: str = ""


@define(eq=False)
class ParentUp(Event):
    """The parents are ready. A node that is up or down says so now."""

    rises: ClassVar[bool] = False


@define(eq=False)
class ParentDown(Event):
    """No more fops will come; the graph is about to stop."""

    rises: ClassVar[bool] = False


@define(eq=False)
class ChangesWanted(Event):
    """A client above caches what it reads, and wants to hear `ObjectsChanged`."""

    rises: ClassVar[bool] = False
