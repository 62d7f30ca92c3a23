"""The specs that `init` writes: one for the volume, and one for the server of each remote member."""

import ipaddress
import os
import posixpath
import re
import secrets
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import batched, chain, pairwise

import attrs
from attrs import define, field, frozen

from volgraph.graph.host import IS_LINUX, require_linux
from volgraph.volspec import parse
from volgraph.volspec.printer import quote
from volgraph.volspec.spec import YAML_SUFFIXES

from ..opening import PORT
from .common import UsageError

# --- members ----------------------------------------------------------------------------------------------------------

REMOTE = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9][A-Za-z0-9._-]*)(?::([0-9]{1,5}))?:(/(?!/).*)", re.DOTALL)
RESERVED_NAME = re.compile(r"mirror|pool|pair\d+|namespace|server|trash|offsite|remote|dirty|above|")
"""The names of the other nodes, and those that would collide with afr's own changelog keys."""
RESERVED_IN_POOL = re.compile(r"mirror\d+|.*-namespace")
"""The further names that a pool of mirrors needs."""
NAME_CHARS_MAX = 32
NAMESPACE_SUFFIX = ".namespace"


@frozen
class Member:
    """A directory of the new volume, on this machine or on a server."""

    directory: str
    """An absolute path. A local one has its symlinks resolved, so that changing a link cannot swap the brick."""
    host: str = ""
    port: int = 0
    name: str = ""
    relay: Member | None = None
    """In a strict tree, the member whose server forwards the client's requests to this one's."""

    def __str__(self) -> str:
        return f"{self.host}:{self.directory}" if self.host else self.directory

    @property
    def namespace(self) -> Member:
        """The replica of a mirrored namespace that is beside this member, and shares its server."""
        return attrs.evolve(self, directory=self.directory + NAMESPACE_SUFFIX, name=f"{self.name}-namespace")

    @property
    def ip(self) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
        """The host's address, if it is known without a name lookup."""
        try:
            return ipaddress.ip_address("127.0.0.1" if self.host == "localhost" else self.host.strip("[]"))
        except ValueError:
            return None

    @property
    def is_loopback(self) -> bool:
        return self.ip is not None and self.ip.is_loopback

    @property
    def is_here(self) -> bool:
        """Whether the directory is on this machine, possibly behind a server on a loopback address.

        On another system than Linux, such a server is in WSL, in a virtual machine or behind a tunnel.
        """
        return not self.host or (IS_LINUX and self.is_loopback)

    @property
    def bind_address(self) -> str:
        """Any address, unless the host is loopback: the address that clients use may be that of a router."""
        return str(self.ip) if self.is_loopback else "::" if ":" in self.host else "0.0.0.0"


def parse_member(text: str) -> Member:
    """Parse `DIR` or `HOST[:PORT]:/DIR`. As with scp, a colon before the first slash means a host."""
    if text and not _names_host(text):
        require_local_bricks(f"the local member {text}")
        return Member(os.path.realpath(text))
    found = REMOTE.fullmatch(text)
    if found is None or not 0 < int(found[2] or PORT) < 65536:
        raise UsageError(
            f"'{text}' is not a member", "write DIR or HOST[:PORT]:/DIR; begin a DIR that contains a colon with ./"
        )
    return Member(posixpath.normpath(found[3]), found[1].lower(), int(found[2] or 0))


def require_local_bricks(subject: str) -> None:
    require_linux(subject, "use a mirror of Linux servers, each written as HOST:/DIR")


def _names_host(text: str) -> bool:
    return ":" in text.partition("/")[0] and not os.path.splitdrive(text)[0]


def operand(path: str) -> str:
    """Spell a path so that a command cannot take it for an option, nor scp for a host."""
    return f"./{path}" if path.startswith("-") or _names_host(path) else path


def with_names(members: Sequence[Member], in_pool_of_mirrors: bool = False) -> list[Member]:
    """Name the members by their hosts or by the last path component in which all differ, or else by number."""

    def candidates(member: Member) -> list[str]:
        host = [member.host.partition(".")[0]] if member.host and member.ip is None else []
        words = (*host, *reversed(member.directory.split("/")))
        return [re.sub(r"[^A-Za-z0-9_]+", "-", word)[:NAME_CHARS_MAX].strip("-") for word in words]

    def is_usable(names: Sequence[str]) -> bool:
        reserved = [RESERVED_NAME, RESERVED_IN_POOL] if in_pool_of_mirrors else [RESERVED_NAME]
        return len(set(names)) == len(names) and not any(each.fullmatch(name) for each in reserved for name in names)

    numbered = tuple(f"disk{number}" for number in range(1, len(members) + 1))
    names = next(filter(is_usable, zip(*map(candidates, members), strict=False)), numbered)
    return [attrs.evolve(member, name=name) for member, name in zip(members, names, strict=True)]


def with_ports(members: Sequence[Member]) -> list[Member]:
    """Give each remote member without a port the first one, from the default upwards, that no other has on its host."""
    taken = set[tuple[object, int]]()
    for member in (each for each in members if each.port):
        if (member.ip or member.host, member.port) in taken:
            raise UsageError(f"two members are at {member.host}:{member.port}", "give each its own port")
        taken.add((member.ip or member.host, member.port))
    found = []
    for member in members:
        port = member.port
        if member.host and not port:
            port = next(each for each in range(PORT, 65536) if (member.ip or member.host, each) not in taken)
            taken.add((member.ip or member.host, port))
        found.append(attrs.evolve(member, port=port))
    return found


# --- the sites of a strict tree ---------------------------------------------------------------------------------------

SITES_MIN = 3


def with_relays(members: Sequence[Member]) -> list[Member]:
    """Divide the servers into sites, and make the first member of each the relay of the others.

    A site is a run of consecutive hosts. There are three, or as many more as a majority needs to survive the loss of
    any one. Loopback ports count as hosts if all servers are on this machine; otherwise no relay could reach them.
    """
    servers = [each for each in members if each.host]
    by_host = defaultdict[object, list[Member]](list)
    for member in [each for each in servers if not each.is_loopback] or servers:
        by_host[member if member.is_loopback else member.ip or member.host].append(member)
    hosts, sites = list(by_host.values()), list[list[Member]]()
    for count in range(min(SITES_MIN, len(hosts)), len(hosts) + 1):
        sites = _divided(hosts, count)
        if all(2 * len(site) < len(members) for site in sites):
            break
    relays = {member: first for first, *others in sites for member in others}
    return [attrs.evolve(member, relay=relays.get(member)) for member in members]


def _divided(hosts: Sequence[Sequence[Member]], count: int) -> list[list[Member]]:
    """Return the members of `count` runs of hosts. If the runs differ in length, the longer ones come first."""
    starts = [number * (len(hosts) // count) + min(number, len(hosts) % count) for number in range(count)]
    return [list(chain(*hosts[start:end])) for start, end in pairwise([*starts, len(hosts)])]


def _sites_of(members: Sequence[Member]) -> list[list[Member]]:
    """Return each member that the client reaches directly, followed by those that it relays."""
    return [[first, *(each for each in members if each.relay == first)] for first in members if first.relay is None]


# --- specs ------------------------------------------------------------------------------------------------------------

USER = "volgraph"
PASSWORD_BYTES = 16
IDLE = {"health-check-interval": "0"}
"""The options of a pool's bricks, which let idle disks spin down."""
NO_FORMAT = frozendict({"auto-format": "off"})
"""An option of each brick. Otherwise the bare mount points of absent disks would become a new, empty volume."""
STRICT, BLAME = frozendict({"strict-writes": "on"}), frozendict({"strict-writes": "off"})
NO_EXPIRY = {"keep": "36500d"}
"""For an existing trash or off-site copy. The default could remove versions that the lost spec kept."""
MIRROR_COMMENT = "Every file is on every replica. Change files through the volume, never in the directories above."
NAMESPACE_COMMENT = "The directory tree of the pool. If it is lost, `volgraph adopt` rebuilds it."
PRIVATE = "It contains a password, so keep it private."


@frozen
class Node:
    """One volume of a spec that is being composed."""

    comment: str
    name: str
    type: str
    options: dict[str, str]
    children: Sequence[str]

    def text(self) -> str:
        lines = [f"# {self.comment}"] if self.comment else []
        lines += [f"volume {quote(self.name)}", f"  type {self.type}"]
        lines += [f"  option {quote(key)} {quote(value)}" for key, value in self.options.items()]
        lines += [f"  subvolumes {' '.join(map(quote, self.children))}"] if self.children else []
        return "\n".join(["", *lines, "end-volume\n"])


@define(eq=False)
class SpecFile:
    """A spec that is being composed, children first."""

    path: str
    about: str
    served: Member | None = None
    """For a server's spec, the member on whose machine it runs."""
    has_mirror: bool = False
    has_password: bool = False
    tls_directory: str | None = None
    """Where its keys and certificates are, relative to the spec. None if it has no TLS."""
    nodes: list[Node] = field(factory=list)

    def add(self, comment: str, name: str, type: str, options: Mapping[str, str], *children: str) -> str:
        """Append a volume, and return its name."""
        self.nodes.append(Node(comment, name, type, dict(options), children))
        return name

    def of_type(self, *types: str) -> list[Node]:
        return [node for node in self.nodes if node.type in types]

    def text(self) -> str:
        """Format the spec as a volfile, or as YAML if its path says so."""
        header = f"# {self.about}\n"
        if self.tls_directory:
            header += f"# {PRIVATE} Wherever you copy it, put {self.tls_directory} beside it.\n"
        elif self.has_password and self.tls_directory is None:
            header += f"# {PRIVATE} The connection is not encrypted unless you add TLS.\n"
        volumes = "".join(node.text() for node in self.nodes)
        return header + (parse(volumes).to_yaml() if self.path.lower().endswith(YAML_SUFFIXES) else volumes)


def served_by(file: SpecFile) -> Member:
    assert file.served is not None
    return file.served


class Specs:
    """Composes the specs of a new volume. Each method adds nodes, and returns the name of their top."""

    def __init__(self, path: str, mirror_options: Mapping[str, str] | None = None) -> None:
        self.mirror_options = dict(mirror_options or {})
        """The options that the command line asks for: `STRICT`, `BLAME` or none."""
        self.namespaces: list[Member] = []
        """The new directories of a pool's namespace."""
        self.main = SpecFile(path, "Written by `volgraph init`. Do not rename the volumes: the bricks record names.")
        self.servers: list[SpecFile] = []
        """In the order in which to start them."""
        self.uses_network = False
        """Whether a client connects to an address that is not loopback."""
        self._directory = os.path.realpath(os.path.dirname(path))
        self.stem = re.sub(r"[^\w.-]+", "-", os.path.splitext(os.path.basename(path))[0]).strip("-.") or "volume"
        """The start of the name of each file that belongs to the spec."""

    @property
    def namespace(self) -> Member:
        """The namespace of a pool. It is not on one of the disks, so that listing a directory wakes none of them."""
        return Member(os.path.join(self._directory, self.stem + NAMESPACE_SUFFIX), name="namespace")

    def mirror(self, members: Sequence[Member]) -> str:
        """Add a mirror of all members. If some have a relay, it is a strict tree."""
        for first, *relayed in _sites_of(members):
            self.attach(self.main, first, relayed=relayed)
        return self._top_mirror([member.name for member in members])

    def pool(self, members: Sequence[Member]) -> str:
        require_local_bricks("the local namespace of a pool")
        disks = [self.attach(self.main, member, IDLE) for member in members]
        self.namespaces = [self.namespace]
        namespace = self.brick(self.main, self.namespace, IDLE, NAMESPACE_COMMENT)
        comment = "Each file is on one disk. With health-check-interval 0, idle disks can spin down."
        return self.main.add(comment, "pool", "cluster/unify", {"namespace": namespace}, *disks)

    def pool_of_mirrors(self, members: Sequence[Member], replicas: int) -> str:
        """Add a pool whose disks are mirrors of consecutive members. Its namespace is mirrored beside the first."""
        self.namespaces = [member.namespace for member in members[:replicas]]
        mirrors = []
        for number, group in enumerate(batched(members, replicas, strict=True), 1):
            names = [self.attach(self.main, member, with_namespace=number == 1) for member in group]
            mirrors.append(self._top_mirror(names, f"mirror{number}"))
        namespace = self._top_mirror([each.name for each in self.namespaces], "namespace", NAMESPACE_COMMENT)
        return self.main.add("Each file is on one mirror.", "pool", "cluster/unify", {"namespace": namespace}, *mirrors)

    def tree(self, members: Sequence[Member]) -> str:
        """Add a tree of relays, if a member has one. Otherwise add a mirror of pairs."""
        if any(member.relay for member in members):
            return self.mirror(members)
        return self._top_mirror([self._pair(f"pair{n}", pair) for n, pair in enumerate(_pairs(members), 1)])

    def top_options(self, replicas: int) -> Mapping[str, str]:
        """Return the options of a mirror that is no site. As in GlusterFS, either replica of its pairs serves alone."""
        is_glusterfs_pair = self.mirror_options == BLAME and replicas == 2
        return BLAME | {"quorum-type": "none"} if is_glusterfs_pair else self.mirror_options

    @property
    def site_options(self) -> Mapping[str, str]:
        """The options of an inner mirror. Unless it opts out, the mirror above decides its rules."""
        return BLAME | {"quorum-type": "auto"} if self.mirror_options == BLAME else {}

    def offsite(self, child: str, target: Member | str, has_history: bool = False) -> str:
        if isinstance(target, str):
            options = {"url": target}
        else:  # `accept` cannot format a local target, but features/follow fills no blank one without it
            options = {"target": self.attach(self.main, target, {} if target.host else {"auto-format": "on"})}
        comment = "Copies changes off site in the background. To encrypt them, see `volgraph explain follow`."
        return self.main.add(comment, "offsite", "features/follow", options | (NO_EXPIRY if has_history else {}), child)

    def trash(self, child: str, has_items: bool = False) -> str:
        comment = "Keeps deleted files; see `volgraph trash --help`."
        return self.main.add(comment, "trash", "features/trash", NO_EXPIRY if has_items else {}, child)

    def _top_mirror(self, children: Sequence[str], name: str = "mirror", comment: str = MIRROR_COMMENT) -> str:
        return self.main.add(comment, name, "cluster/afr", self.top_options(len(children)), *children)

    def _pair(self, name: str, members: Sequence[Member]) -> str:
        """Add an inner mirror. Under the blame rules it runs on its first member's server, if that reaches the rest."""
        if self.mirror_options != BLAME:
            comment = "A site. The leaves of all sites run as one strict mirror."
            return self.main.add(comment, name, "cluster/afr", {}, *[self.attach(self.main, each) for each in members])
        first, *others = members
        reaches_others = first.is_loopback or not any(each.is_loopback for each in others)
        is_served = all(each.host for each in members) and reaches_others
        file = self.server_file(first) if is_served else self.main
        replicas = [self.brick(file, first, {}) if is_served else self.attach(file, first)]
        replicas += [self.attach(file, member) for member in others]
        comment = "One replica of the top mirror. It stops without a quorum, so it cannot split."
        file.add(comment, name, "cluster/afr", self.site_options, *replicas)
        file.has_mirror = True
        if is_served:
            self._export(file, first, [name], self.main)
        return name

    def attach(
        self,
        file: SpecFile,
        member: Member,
        options: Mapping[str, str] | None = None,
        relayed: Sequence[Member] = (),
        with_namespace: bool = False,
    ) -> str:
        """Add a member to a spec: its brick, or a client of its server. That server also exports the `relayed` ones."""
        server = self.server_file(member) if member.host else file
        bricks = [member, member.namespace] if with_namespace else [member]
        exports = [self.brick(server, each, options or {}) for each in bricks]
        if not member.host:
            return member.name
        exports += [self.attach(server, each) for each in relayed]
        self._export(server, member, exports, file)
        return member.name

    def brick(self, file: SpecFile, member: Member, options: Mapping[str, str], comment: str = "") -> str:
        """A directory below that of the spec gets a relative path, so that the two can move together."""
        directory = member.directory
        if not member.host and os.path.commonpath([directory, self._directory]) == self._directory:
            directory = re.sub(r"^~", "./~", os.path.relpath(directory, self._directory))
        return file.add(comment, member.name, "storage/posix", {"directory": directory, **NO_FORMAT, **options})

    def server_file(self, member: Member) -> SpecFile:
        path = os.path.join(os.path.dirname(self.main.path), f"{self.stem}.{member.name}.vol")
        return SpecFile(path, f"Written by `volgraph init`. Run it on {member.host} with `volgraph serve`.", member)

    def _export(self, server: SpecFile, at: Member, names: Sequence[str], client: SpecFile) -> None:
        """Serve volumes of one spec to another, with a password that no other server has."""
        password = secrets.token_hex(PASSWORD_BYTES)
        listen = {"bind-address": at.bind_address, "listen-port": str(at.port)}
        login = {f"auth.login.{name}.allow": USER for name in names} | {f"auth.login.{USER}.password": password}
        server.add("", "server", "protocol/server", listen | login, *names)
        self.servers.append(server)
        server.has_password = True
        for name in names:
            self.client(client, at, name, password)

    def client(self, file: SpecFile, at: Member, name: str, password: str) -> str:
        file.has_password = True
        self.uses_network |= not at.is_loopback
        address = {"remote-host": f"{at.host}:{at.port}", "remote-subvolume": name}
        return file.add("", name, "protocol/client", address | {"username": USER, "password": password})


def _pairs(members: Sequence[Member]) -> Iterator[Sequence[Member]]:
    """Yield consecutive members in pairs. An odd one joins the last pair."""
    last = len(members) // 2 * 2 - 2
    yield from (members[start : start + 2] for start in range(0, last, 2))
    yield members[last:]
