"""Add servers to a deployment's directory, or remove them, and print the steps that apply this to the hosts.

Everything is checked before the first write. Each later step is atomic, and is skipped if it was done, so repeating an
interrupted command finishes it. The clients' own spec is written last.
"""

import errno
import os
import posixpath
import re
import shutil
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path, PurePosixPath

import attrs
from attrs import define

from volgraph.graph.status import Remedy, refusal
from volgraph.graph.status.text import counted, sh_quoted
from volgraph.opening import PORT, graph_of
from volgraph.text import quoted
from volgraph.translators.cluster.afr import Afr, with_modes
from volgraph.volspec import Spec, load, parse
from volgraph.volspec.durability import sync_directory

from ..common import UsageError, report
from ..init_specs import Member, Specs, parse_member, with_names, with_ports
from . import units
from .credentials import CLIENT, host_name
from .layout import REMOVED, SERVERS, Bundle, create_directory, install_commands
from .plan import SPEC_SUFFIXES, check_path, mark_deployed, volume_name
from .replicas import is_remote, mirror_of, replicas_of, with_replicas
lazy from .authority import Authority

STAGING = ".new"
LOCK_OUT = Remedy('to end that, finish the steps above, and then follow "Lock out a host" in the manual')
APPLICATIONS = "Applications that open the spec themselves must reload it too, or restart."


# --- the directory of one new server ----------------------------------------------------------------------------------


def served_member(text: str) -> Member:
    (member,) = with_ports(with_names([parse_member(text)]))
    if not member.host:
        raise UsageError(f"{quoted(text)} is not on a server", "write HOST[:PORT]:/DIR")
    check_path(member.directory)
    return member


def new_server(
    root: Path, member: Member, authority: Authority, days: int, taken: Collection[str] = ()
) -> tuple[Bundle, Specs]:
    """Return the directory of a server without a keeper, and its specs. The main one has only its client."""
    found = [each for each in (root / CLIENT).iterdir() if each.suffix in SPEC_SUFFIXES]
    if len(found) != 1:
        raise refusal(errno.EINVAL, f"{root / CLIENT} must contain exactly one spec")
    spec, specs = found[0], Specs(found[0].name)
    taken = {*taken, *load(spec).volumes}
    while member.name in taken or any(root.glob(f"{SERVERS}/*/{specs.server_file(member).path}")):
        member = attrs.evolve(member, name=f"{member.name}-new")
    specs.attach(specs.main, member)
    for file in (specs.main, *specs.servers):
        mark_deployed(file)
    bundle = Bundle(volume_name(spec.name), spec.name, is_new=True)
    bundle.add_servers(specs.servers, authority, days)
    return bundle, specs


def create_server_directory(root: Path, name: str, files: Mapping[str, bytes]) -> None:
    """Create `servers/NAME` atomically."""
    shutil.rmtree(root / STAGING, ignore_errors=True)
    create_directory(root / STAGING, files)
    sync_directory(root / STAGING)
    os.rename(root / STAGING, root / SERVERS / name)
    sync_directory(root / SERVERS)


# --- the whole deployment ---------------------------------------------------------------------------------------------


@define
class Deployment:
    """The directories of all hosts. Changes stay in memory until `write` is called."""

    root: Path
    client: Bundle
    servers: dict[str, Bundle]
    """By the name of the directory."""

    @classmethod
    def read(cls, root: Path) -> Deployment:
        servers = {each.name: Bundle.read(each) for each in sorted((root / SERVERS).iterdir()) if each.is_dir()}
        return cls(root, Bundle.read(root / CLIENT), servers)

    @property
    def bundles(self) -> dict[Path, Bundle]:
        servers = {self.root / SERVERS / name: bundle for name, bundle in self.servers.items()}
        return {**servers, self.root / CLIENT: self.client}

    @property
    def spec(self) -> Spec:
        """The clients' spec."""
        return _parsed(self.root / CLIENT, self.client, self.client.spec)

    @property
    def replicas(self) -> dict[str, str]:
        """The name of the directory that each replica's server has, or would have."""
        spec = self.spec
        return {name: _directory_of(spec, name) for name in replicas_of(mirror_of(spec))}

    @property
    def mirror(self) -> Afr:
        """The mirror of the clients' spec. Without `strict-writes on`, only its bricks know whether it is strict."""
        spec = self.spec
        node = graph_of(spec, serve=False).node(mirror_of(spec).name.text)
        return with_modes([node])[node]

    def require_flat(self) -> None:
        """Raise EINVAL unless the clients reach each replica of their mirror directly."""
        for name in self.replicas.values():
            specs = _server_specs(self.root / SERVERS / name, self.servers[name]) if name in self.servers else []
            if any(is_remote(each) for spec in specs for each in spec.volumes.values()):
                fact = f"{self.root} has a tree, which cannot be resized by this command"
                raise refusal(errno.EINVAL, fact, Remedy("use --add, and edit the specs yourself"))

    def edit_specs(self, added: Mapping[str, Mapping[str, str]], removed: Collection[str]) -> None:
        """Edit each copy of the clients' spec on its own, since the operator may have made them differ."""
        for directory, bundle in self.bundles.items():
            if bundle.spec in bundle.files:
                text = with_replicas(_parsed(directory, bundle, bundle.spec), added, removed)
                bundle.files[bundle.spec] = text.encode(errors="surrogateescape")
                graph_of(_parsed(directory, bundle, bundle.spec), serve=False)

    def add_keepers(self) -> None:
        """Give each server of the mirror a keeper, unless the keeper runs on the client."""
        if any(bundle.clients for bundle in self.servers.values()):
            for name in set(self.replicas.values()) & self.servers.keys():
                if not self.servers[name].clients:
                    self.servers[name].add_keeper(self.client)

    def write(self) -> bool:
        """Bring the scripts and units up to date, and write what has changed. Return whether anything has."""
        changed = False
        for directory, bundle in self.bundles.items():
            bundle.name_servers([*self.servers.values()])
            changed |= bundle.write(directory)
        return changed

    def summarize(self) -> None:
        print(f"{quoted(str(self.root))} now has the replicas {', '.join(self.replicas)}", flush=True)
        for warning in graph_of(self.spec, serve=False).warnings:
            report(f"warning: {warning}")

    def installs(self, servers: Iterable[str]) -> list[str]:
        """Return the commands that install these servers, and the clients."""
        return [*install_commands(self.root, [name for name in dict.fromkeys(servers) if name in self.servers])]

    def on_client(self, command: str, *words: str) -> str:
        spec = posixpath.join(units.home(self.client.volume), self.client.spec)
        return _ssh("CLIENT", "volgraph", *command.split(), spec, *words)


def _parsed(directory: Path, bundle: Bundle, name: str) -> Spec:
    spec = parse(bundle.files[name], str(directory / name), format="vol" if name.endswith(".vol") else "yaml")
    spec.folder = os.path.realpath(directory)
    return spec


def _server_specs(directory: Path, bundle: Bundle) -> list[Spec]:
    names = [name for name in bundle.files if name.endswith(SPEC_SUFFIXES) and name != bundle.spec]
    return [_parsed(directory, bundle, name) for name in names]


def _directory_of(spec: Spec, replica: str) -> str:
    return host_name(parse_member(f"{spec.volumes[replica].option_map['remote-host']}:/").host)


def _ssh(host: str, *argv: str) -> str:
    return "    " + " ".join(map(sh_quoted, ("ssh", f"root@{host}", *map(sh_quoted, argv))))


def _require_majority(smaller: int, change: int) -> None:
    """Until a replica is filled, and after it is forgotten, a spec that lists it counts it as offline."""
    if change >= smaller:
        fact = f"{smaller} replicas are no majority of {smaller + change}, so the volume would stop"
        raise UsageError(fact, "name fewer servers, and finish their steps before you name the others")


def _warn_of_tolerance(period: str, smaller: int, change: int) -> None:
    spare = smaller - (smaller + change) // 2 - 1
    report(f"warning: {period}, the mirror tolerates {counted(spare, 'outage') if spare else 'no outage'}")


# --- growing ----------------------------------------------------------------------------------------------------------


def grow(root: Path, texts: Sequence[str], authority: Authority, days: int) -> None:
    deployment, members = Deployment.read(root), {host_name(each.host): each for each in map(served_member, texts)}
    if len(members) < len(texts):
        raise UsageError("two of the new members are on one host", "give each its own server")
    deployment.require_flat()
    before, created = deployment.replicas, dict[str, dict[str, bytes]]()
    added = dict[str, dict[str, str]]()
    for directory, member in members.items():
        _check_member(deployment, member)
        if directory not in deployment.servers:
            bundle, _ = new_server(root, member, authority, days, added)
            deployment.servers[directory], created[directory] = bundle, bundle.contents()
        name, options = _client_of(deployment, member)
        added[name] = options
    old = [directory for name, directory in before.items() if name not in added]
    if is_strict := deployment.mirror.is_strict:
        _require_majority(len(old), len(added))
    deployment.edit_specs(added, ())
    deployment.add_keepers()

    for directory, files in created.items():
        create_server_directory(root, directory, files)
    deployment.write()

    deployment.summarize()
    if is_strict:
        _warn_of_tolerance(f"from the installation until {next(iter(added))} is filled", len(old), len(added))
    print("\nRun these in order, and stop if one fails. Install the last script on every client:")
    print(deployment.on_client("heal --until-healthy 600"), *deployment.installs([*members, *old]), sep="\n")
    print(f"\n{APPLICATIONS} Then fill the new replicas:")
    print(*(deployment.on_client("accept --wait 60", name) for name in added), sep="\n")


def _check_member(deployment: Deployment, member: Member) -> None:
    path, mount = PurePosixPath(member.directory), PurePosixPath(deployment.client.mount)
    if path.is_relative_to(mount) or mount.is_relative_to(path):
        raise UsageError(f"the mount point {mount} overlaps {path}", "choose another directory")
    hosts = [Member("/", each.host) for each in deployment.servers.values()]
    if any(each.is_loopback != member.is_loopback for each in hosts):
        raise UsageError(f"{member.host} and the other servers cannot reach each other", "write no loopback address")
    directory = host_name(member.host)
    if directory not in deployment.servers and directory in deployment.replicas.values():
        fact = f"{member.host} has a replica, but {deployment.root / SERVERS / directory} is missing"
        raise refusal(errno.ENOENT, fact, Remedy("repeat an interrupted --shrink, or restore it from a backup"))


def _client_of(deployment: Deployment, member: Member) -> tuple[str, dict[str, str]]:
    """Return the name and the options of a client of the member's server, which an earlier command may have written."""
    directory = host_name(member.host)
    bundle = deployment.servers[directory]
    specs = _server_specs(deployment.root / SERVERS / directory, bundle)
    servers = [each for spec in specs for each in spec.volumes.values() if _logins(each.option_map)]
    options = servers[0].option_map if len(servers) == 1 and servers[0].subvolumes else {}
    is_same = bundle.directories == [member.directory] and options.get("listen-port", str(PORT)) == str(member.port)
    if options and is_same:
        user, password = _logins(options)[-1]  # the newest, if the operator is replacing one
        export, listed = servers[0].subvolumes[0].text, {place: name for name, place in deployment.replicas.items()}
        if directory in listed or export not in deployment.spec.volumes:
            address = {"remote-host": f"{member.host}:{member.port}", "remote-subvolume": export}
            return listed.get(directory, export), address | {"username": user, "password": password}
    raise already_a_server(member)


def _logins(options: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the users of a server, with their passwords."""
    matches = ((re.fullmatch(r"auth\.login\.(.+)\.password", key), value) for key, value in options.items())
    return [(found[1], password) for found, password in matches if found]


def already_a_server(member: Member) -> OSError:
    replace = Remedy("to replace its disk or its machine, run its install script with --new-disk")
    return refusal(errno.EEXIST, f"{member.host} is already a server of this deployment", replace)


# --- shrinking --------------------------------------------------------------------------------------------------------


def shrink(root: Path, names: Sequence[str]) -> None:
    deployment, names = Deployment.read(root), list(dict.fromkeys(names))
    deployment.require_flat()
    if not (mode := deployment.mirror.mode).is_strict:
        remedy = Remedy("remove the replica from the specs yourself, install them, and then run volgraph forget")
        raise refusal(errno.EINVAL, "--shrink needs a strict mirror", remedy)
    before = deployment.replicas
    removed = {name: _take_server(deployment, name) for name in names}
    remaining = [directory for name, directory in before.items() if name not in names]
    if len(remaining) < 2:
        fact = "a deployment needs at least two replicas"
        raise UsageError(fact, "first add a server with --grow")
    _require_majority(len(remaining), len(names))
    deployment.edit_specs({}, names)

    (root / REMOVED).mkdir(0o700, exist_ok=True)
    for name in before.keys() & removed.keys():
        if (directory := root / SERVERS / before[name]).exists():
            shutil.rmtree(root / REMOVED / name, ignore_errors=True)
            os.rename(directory, root / REMOVED / name)
    sync_directory(root / REMOVED)
    deployment.write()

    deployment.summarize()
    _warn_of_tolerance("from the last stop until all clients have the new spec", len(remaining), len(names))
    print("\nCheck that the replicas that remain are online and healed:", deployment.on_client("status"), sep="\n")
    if mode.may_fall_back:
        print("\nIf that reports the blame rules, first convert the mirror as it says.")
    print("\nThen run these in order, and stop if one fails. Skip only the command for a server that is dead:")
    for name, bundle in removed.items():
        names_of_units = [unit.removesuffix(".service") for unit in (*bundle.clients, *bundle.servers)]
        print(_ssh(bundle.host, "systemctl", "disable", "--now", *names_of_units))
        print(deployment.on_client("forget", name))
    print("\nOnly then install the new spec, with the last script on every client:")
    print(*deployment.installs(remaining), sep="\n")
    print(f"\n{APPLICATIONS} The removed bricks keep their files.", flush=True)
    hosts = ", ".join(bundle.host for bundle in removed.values())
    report(f"warning: a removed host keeps its access to the whole volume: {hosts}", [LOCK_OUT])


def _take_server(deployment: Deployment, name: str) -> Bundle:
    """Remove a replica's server from `deployment.servers`, and return it. An earlier command may have moved it."""
    replicas, archive = deployment.replicas, deployment.root / REMOVED
    if name in replicas and replicas[name] in deployment.servers:
        bundle = deployment.servers.pop(replicas[name])
        if len(bundle.servers) > 1:
            fact = f"{bundle.host} has several servers, and --shrink removes only a host with one"
            raise refusal(errno.EINVAL, fact, Remedy("stop the server and forget it, and then edit the specs yourself"))
        return bundle
    if archive.is_dir() and name in os.listdir(archive):
        return Bundle.read(archive / name)
    if name in replicas:
        missing = deployment.root / SERVERS / replicas[name]
        raise refusal(errno.ENOENT, f"{missing} is missing", Remedy("restore it from a backup"))
    raise UsageError(f"{quoted(name)} is not a replica", f"write one of {', '.join(replicas)}")
