"""The specs of a deployment: those of plain `init`, with TLS and the safest rules that the volume can have."""

import errno
import glob
import os
import posixpath
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import PurePosixPath

import attrs
from attrs import define, field

from volgraph.graph.status import Remedy, refusal
from volgraph.opening import PORT, graph_of
from volgraph.text import quoted
from volgraph.volspec import load
from volgraph.volspec.spec import YAML_SUFFIXES

from ..common import UsageError
from ..init_specs import BLAME, REMOTE, STRICT, Member, Node, SpecFile, Specs, parse_member, served_by, with_ports
from .credentials import add_tls

NAME = re.compile(r"\w[\w.-]{0,63}", re.ASCII)
"""What may become part of the name of a unit or a file, which therefore needs no quoting."""
SPEC_SUFFIXES = (".vol", *YAML_SUFFIXES)
MIRRORS = ("cluster/afr", "cluster/replicate")
QUORUM_WAIT_SECONDS = 300


@define
class Plan:
    specs: Specs
    mount: str
    is_new: bool
    """Whether the install scripts format the bricks."""
    choices: list[str] = field(factory=list)
    warnings: list[str] = field(factory=list)

    @property
    def volume(self) -> str:
        return volume_name(self.specs.main.path)

    @property
    def keepers(self) -> list[str]:
        """The servers that run a keeper. There are none if it needs a directory or a key of the client's.

        An off-site server runs none either, so it gets no credentials for the volume.
        """
        main = self.specs.main
        if bricks_in(main) or any(key.endswith("-file") for node in main.nodes for key in node.options):
            return []
        return list(dict.fromkeys(member.host for member in self.replicas))

    @property
    def replicas(self) -> list[Member]:
        """The served members that are not below an off-site target."""
        nodes = [node for file in (self.specs.main, *reversed(self.specs.servers)) for node in reversed(file.nodes)]
        offsite = set[str]()
        for node in nodes:  # parents first
            offsite.update(node.children if node.name in offsite else [node.options.get("target", "")])
        return [member for member in map(served_by, self.specs.servers) if member.name not in offsite]


def volume_name(spec: str) -> str:
    if not NAME.fullmatch(name := os.path.basename(spec)) or not name.endswith(SPEC_SUFFIXES):
        raise UsageError(
            f"{quoted(name)} cannot name a deployment and its systemd units",
            "write NAME.vol or NAME.yaml, with up to 64 ASCII letters, digits, dots, dashes and underscores",
        )
    return os.path.splitext(name)[0]


def bricks_in(file: SpecFile) -> dict[str, str]:
    """Return the directory of each brick, by name."""
    return {node.name: node.options["directory"] for node in file.of_type("storage/posix")}


def make_plan(specs: Specs, mount: str | None, is_new: bool) -> Plan:
    """Adapt the specs in place. Raise an error if they cannot be deployed."""
    if not specs.servers:
        raise UsageError("--deploy needs a member on a server", "write HOST:/DIR, or omit --deploy")
    mount = f"/mnt/{volume_name(specs.main.path)}" if mount is None else mount
    plan = Plan(specs, posixpath.normpath(mount), is_new)
    _resolve_paths(specs.main)
    for file in (specs.main, *specs.servers):
        mark_deployed(file)
    _check(plan)
    plan.choices += dict.fromkeys(text for mirror in _top_mirrors(specs.main) for text in _choose_rules(plan, mirror))
    plan.warnings += _warnings(plan)
    return plan


def mark_deployed(file: SpecFile) -> None:
    """Give a spec the header of a deployment, and TLS with the files beside it."""
    file.about = "Written by `volgraph init --deploy`. Keep it private. Do not rename volumes: bricks record names."
    add_tls(file)


def _path_options(file: SpecFile) -> list[tuple[dict[str, str], str]]:
    return [(node.options, key) for node in file.nodes for key in node.options if key.endswith(("directory", "-file"))]


def _resolve_paths(main: SpecFile) -> None:
    for options, key in _path_options(main):
        if (path := os.path.expanduser(options[key])).startswith("/"):  # Windows would add a drive
            options[key] = posixpath.normpath(path)
        else:
            options[key] = os.path.abspath(os.path.join(os.path.dirname(main.path), path))


def check_path(path: str) -> None:
    if not path.isprintable() or not path.startswith("/") or not path.strip("/"):
        raise UsageError(f"{quoted(path)} cannot be deployed", "write an absolute, printable path below /")


def _check(plan: Plan) -> None:
    check_path(plan.mount)
    for file in (plan.specs.main, *plan.specs.servers):
        for options, key in _path_options(file):
            check_path(options[key])
            path, mount = PurePosixPath(options[key]), PurePosixPath(plan.mount)
            if path.is_relative_to(mount) or mount.is_relative_to(path):  # any server may be a client too
                raise UsageError(f"the mount point {mount} overlaps {path}", "choose another one with --mount")
    members = with_ports([*map(served_by, plan.specs.servers)])
    if len({member.is_loopback for member in members}) > 1:
        host = next(member.host for member in members if member.is_loopback)
        raise UsageError(f"the other hosts cannot reach {host}", "write this machine's name or address")


def _top_mirrors(main: SpecFile) -> list[Node]:
    """Return the mirrors that are not the sites of another: one, or those of a pool."""
    mirrors = main.of_type(*MIRRORS)
    sites = {child for mirror in mirrors for child in mirror.children}
    return [mirror for mirror in mirrors if mirror.name not in sites]


def _is_flat_pair(specs: Specs, mirror: Node) -> bool:
    """Return whether a mirror has two replicas, neither of which is a mirror or a pool."""
    nodes = (node for file in (specs.main, *specs.servers) for node in file.nodes)
    clusters = {node.name for node in nodes if node.type.startswith("cluster/")}
    return len(mirror.children) == 2 and clusters.isdisjoint(mirror.children)


def _is_pair_without_quorum(specs: Specs, mirror: Node) -> bool:
    if len(mirror.children) != 2:
        return False
    if "quorum-type" in mirror.options:
        return mirror.options["quorum-type"] == "none"
    return BLAME.items() <= mirror.options.items() and not _is_flat_pair(specs, mirror)  # rules M7 and P9


def _choose_rules(plan: Plan, mirror: Node) -> Iterator[str]:
    """Set the options of a top mirror, and yield an explanation of each choice. No derived option is written."""
    options = mirror.options
    if not plan.is_new:
        yield "the existing mirror keeps its rules"
    elif BLAME.items() <= options.items():
        yield "strict-writes off: the blame rules, as GlusterFS follows them; reads may be stale"
    else:
        options.update(STRICT)
        yield "strict-writes on: every acknowledged change is on a majority, and no stale replica is read"
        if _is_flat_pair(plan.specs, mirror):
            yield "either replica may fail, unless the client that has the ticket fails with it: use a third host"
        yield "a mount caches: a file that is already open may lag behind other clients, unless it is locked"
    wait = options.setdefault("quorum-wait", str(QUORUM_WAIT_SECONDS))
    yield f"quorum-wait {wait}: without a quorum, calls wait that many seconds before they fail"


def _warnings(plan: Plan) -> Iterator[str]:
    main = plan.specs.main
    mirrors = _top_mirrors(main)
    if any(_is_pair_without_quorum(plan.specs, each) for each in mirrors):
        yield "either of two replicas serves alone under the blame rules, so a partition can cause split-brain"
    for host, count in Counter(member.host for member in plan.replicas).items():
        if count > 1 and len(mirrors) < 2:  # in a pool, a host usually has a brick of each mirror
            yield f"{host} has {count} bricks, which go offline together"
    if bricks_in(main):
        yield "the volume has a local member, so this machine must be its only client"
    for options, key in _path_options(main):
        if key.endswith("-file"):
            yield f"{options[key]} is not copied: each client needs it at that path"


# --- existing volumes -------------------------------------------------------------------------------------------------


def existing_specs(path: str) -> Specs:
    """Read a client's spec, and the specs of its servers, which are beside it under the names that `init` gave them."""
    specs = Specs(path)
    _read(specs, specs.main, ())
    if specs.main.of_type("protocol/server"):
        raise UsageError(f"{path} is the spec of a server", "name the spec that the clients use")
    return specs


def _read(specs: Specs, file: SpecFile, above: Sequence[str]) -> None:
    spec = load(file.path)
    graph_of(spec, serve=False)  # reports errors at their place in the operator's file
    for name, volume in spec.volumes.items():
        file.add("", name, volume.type.text, volume.option_map, *(word.text for word in volume.subvolumes))
    for node in file.of_type("protocol/client"):
        address = f"{node.options['remote-host']}:/"
        unusable = UsageError(f"{file.path}: --deploy needs one host and a plain, unique name for {quoted(node.name)}")
        if not REMOTE.fullmatch(address) or not NAME.fullmatch(node.name):
            raise unusable
        member = parse_member(address)
        port = member.port or int(node.options.get("remote-port", PORT))
        node.options["remote-host"] = f"{member.host}:{port}"
        known = [*map(served_by, specs.servers)]
        if any((each.host, each.port) == (member.host, port) for each in known):  # a relay exports several leaves
            continue
        if node.name in (*above, *(each.name for each in known)):
            raise unusable
        server = specs.server_file(attrs.evolve(member, name=node.name, port=port))
        if not os.path.exists(server.path):
            server.path = _spec_of_inner_mirror(server)
        _read(specs, server, [*above, node.name])
        if not server.of_type("protocol/server"):
            raise UsageError(f"{server.path} is not the spec of a server")
        specs.servers.append(server)


def _spec_of_inner_mirror(server: SpecFile) -> str:
    """Find the spec of a tree's inner server, which is named after its brick. Raise ENOENT if there is none."""
    member = served_by(server)
    found = []
    for path in glob.glob(glob.escape(server.path.removesuffix(f"{member.name}.vol")) + "*.vol"):
        volume = load(path).volumes.get(member.name)
        if volume is not None and volume.type.text in MIRRORS and NAME.fullmatch(os.path.basename(path)):
            found.append(path)
    if len(found) != 1:
        copy = Remedy(f"copy it from {member.host} to {server.path}")
        raise refusal(errno.ENOENT, f"the spec of the server of {member.name} is missing", copy)
    return found[0]
