"""The files of a deployment: `authority/`, `servers/HOST/` for each server, `client/`, and later `removed/NAME/`."""

import errno
import os
import re
import shlex
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from importlib import resources
from pathlib import Path

from attrs import define, field

from volgraph.graph.host import IS_WINDOWS
from volgraph.graph.runtime.local_files import privacy_warning
from volgraph.graph.status import Remedy, refusal
from volgraph.graph.status.text import sh_quoted
from volgraph.graph.status.units import UNITS_FILE
from volgraph.text import quoted
from volgraph.volspec.durability import sync_directory, sync_file

from ..common import report
from ..init_specs import NO_FORMAT, SpecFile, operand, served_by
from . import units
from .credentials import (
    AUTHORITY,
    CERTIFICATE_DAYS,
    CLIENT,
    authority_files,
    client_files,
    expiry,
    host_name,
    host_of,
    server_files,
)
from .plan import Plan, bricks_in
lazy from .authority import Authority

AUTHORITY_DIRECTORY, SERVERS, REMOVED, SCRIPT = "authority", "servers", "removed", "install.sh"
CREDENTIALS = (f"{AUTHORITY}.pem", f"{CLIENT}.key", f"{CLIENT}.pem")
FORMAT_FILE, FORMAT = "format", b"1\n"
"""The version of this layout, and of the authority's directory that plain `init` writes."""


@contextmanager
def parsing(path: Path) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise refusal(errno.EINVAL, f"{path} is not usable: {error}", Remedy("restore it from a backup")) from None


def renewed_certificate(path: Path, host: str | None, authority: Authority, days: int) -> bytes:
    """Return the successor of the certificate at `path`, which is that of the server `host`, or of a client if None."""
    key = path.with_suffix(".key").read_bytes()
    with parsing(path):
        return authority.renewed(path.read_bytes(), key, host, days)


@define
class Bundle:
    """The directory that one server, or each client, installs."""

    volume: str
    spec: str
    """The file name of the clients' spec."""
    is_new: bool
    files: dict[str, bytes] = field(factory=dict)
    mount: str = ""
    is_tree: bool = False
    host: str = ""
    _specs: list[str] = field(factory=list)
    _bricks: list[tuple[str, str, str, str]] = field(factory=list)
    """The arguments that the script's `each_brick` passes."""
    servers: list[str] = field(factory=list)
    clients: list[str] = field(factory=list)
    """The units of its keeper and its mount, as `servers` has those of its servers."""

    @classmethod
    def read(cls, directory: Path) -> Bundle:
        """Read a directory back, by the settings in its script. They are the same in every release of `FORMAT`."""
        with parsing(directory / SCRIPT):
            script = (directory / SCRIPT).read_text("utf-8")
            if (found := re.search(r"(?ms)^(home=.*?)^each_brick\(\) [^\n]*\n(.*?)^}$", script)) is None:
                raise ValueError("it has no settings")
            settings = dict(word.split("=", 1) for word in shlex.split(found[1], comments=True))
            calls = [shlex.split(line)[1:] for line in found[2].splitlines() if line.strip() != ":"]
            try:
                return cls(
                    settings["home"].rpartition("/")[2],
                    settings["spec"],
                    settings["is_new"] == "true",
                    {name: (directory / name).read_bytes() for name in settings["files"].split()},
                    settings["mount_point"],
                    settings["is_tree"] == "true",
                    settings["server"],
                    settings["specs"].split(),
                    [(path, name, spec, unit) for path, name, spec, unit in calls],
                    settings["servers"].split(),
                    settings["clients"].split(),
                )
            except KeyError as error:
                raise ValueError(f"it lacks the setting {error}") from None

    def write(self, directory: Path) -> bool:
        """Replace the files that differ, and last the script that lists them. Return whether there were any."""
        contents = {directory / name: data for name, data in self.contents().items()}
        changed = {path: data for path, data in contents.items() if not path.exists() or path.read_bytes() != data}
        for path, data in changed.items():
            replace_file(path, data)
            sync_directory(directory)
        return bool(changed)

    @property
    def directories(self) -> list[str]:
        """The directories of its bricks."""
        return [directory for directory, *_ in self._bricks]

    def add_spec(self, file: SpecFile, unit: str = "") -> None:
        name = os.path.basename(file.path)
        self.files[name] = file.text().encode(errors="surrogateescape")
        self._specs.append(name)
        self._bricks += [(directory, brick, name, unit) for brick, directory in bricks_in(file).items()]

    def add_servers(self, files: Sequence[SpecFile], authority: Authority, days: int) -> None:
        """Add the servers of one host, and its certificate."""
        host = served_by(files[0]).host
        self.host = host.strip("[]")
        self.files |= server_files(authority, host, days)
        for file in files:
            for brick in file.of_type("storage/posix"):
                brick.options.update(NO_FORMAT)  # the spec of an existing volume may lack it
            unit, bricks = _serve_unit_name(self.volume, file), [*bricks_in(file).values()]
            text = units.serve_unit(self.volume, os.path.basename(file.path), bricks, served_by(file).port)
            self.files[unit] = text.encode()
            self.servers.append(unit)
            self.add_spec(file, unit)

    def add_client(self, role: str, text: str) -> None:
        """Add the unit of a keeper or a mount."""
        unit = f"volgraph-{self.volume}-{role}.service"
        self.files[unit] = text.encode()
        self.clients.append(unit)

    def add_keeper(self, client: Bundle) -> None:
        """Add a keeper to a server's directory, with the spec and credentials of the clients."""
        self.files |= {name: client.files[name] for name in (*CREDENTIALS, self.spec)}
        self._specs.append(self.spec)
        self.add_client("keep", units.keep_unit(self.volume, self.spec, []))

    def name_servers(self, servers: Sequence[Bundle]) -> None:
        """Record the units of all servers, for the hints of clients and for the order in which units stop."""
        found = sorted((each.host, unit) for each in servers for unit in each.servers)
        if CREDENTIALS[-1] in self.files:
            lines = (f"{host} {unit.removesuffix('.service')}\n" for host, unit in found)
            self.files[UNITS_FILE] = "".join(lines).encode()
        for name in self.clients:
            text = units.updated(self.files[name].decode(errors="surrogateescape"), [unit for _, unit in found])
            self.files[name] = text.encode(errors="surrogateescape")

    def contents(self) -> dict[str, bytes]:
        variables = {
            "home": units.home(self.volume),
            "spec": self.spec,
            "server": self.host,
            "files": " ".join(self.files),
            "specs": " ".join(self._specs),
            "servers": " ".join(self.servers),
            "clients": " ".join(self.clients),
            "mount_point": self.mount,
            "is_new": str(self.is_new).lower(),
            "is_tree": str(self.is_tree).lower(),
        }
        lines = [f"{name}={shlex.quote(value)}" for name, value in variables.items()]
        calls = [f'    "$1" {shlex.join(brick)}' for brick in self._bricks] or ["    :"]
        settings = "\n".join([*lines, "each_brick() { # passes DIRECTORY NAME SPEC UNIT", *calls, "}"])
        script = resources.files(__package__).joinpath(SCRIPT).read_text("utf-8").replace("# SETTINGS", settings)
        return {**self.files, SCRIPT: script.encode()}


def _serve_unit_name(volume: str, file: SpecFile) -> str:
    return f"volgraph-{volume}-serve-{served_by(file).name}.service"


def _hosts(plan: Plan) -> list[str]:
    return list(dict.fromkeys(served_by(file).host for file in plan.specs.servers))


def _directories(plan: Plan) -> Iterator[tuple[str, dict[str, bytes]]]:
    """Yield each directory with its files. Files of the same name are equal, so a server can also be a client."""
    authority = Authority.create()
    yield AUTHORITY_DIRECTORY, authority_files(authority)
    credentials = client_files(authority, CERTIFICATE_DAYS)
    volume, main, keepers = plan.volume, plan.specs.main, plan.keepers
    spec, is_tree = os.path.basename(main.path), any(file.has_mirror for file in plan.specs.servers)
    client = Bundle(volume, spec, plan.is_new, dict(credentials), plan.mount, is_tree)
    client.add_spec(main)
    client.add_client("mount", units.mount_unit(volume, spec, [], plan.mount))
    if not keepers:
        client.add_client("keep", units.keep_unit(volume, spec, []))
    servers = dict[str, Bundle]()
    for host in _hosts(plan):
        bundle = servers[f"{SERVERS}/{host_name(host)}"] = Bundle(volume, spec, plan.is_new, is_tree=is_tree)
        files = [file for file in plan.specs.servers if served_by(file).host == host]
        bundle.add_servers(files, authority, CERTIFICATE_DAYS)
        if any(file.of_type("protocol/client") for file in files):
            bundle.files |= credentials
        if host in keepers:
            bundle.add_keeper(client)
    for place, bundle in {**servers, CLIENT: client}.items():
        bundle.name_servers([*servers.values()])
        yield place, bundle.contents()


def check_new_directory(path: str) -> None:
    if os.path.lexists(path):
        raise refusal(errno.EEXIST, f"{path} exists, and is never overwritten", Remedy("choose another name"))


def create_directory(path: Path, files: Mapping[str, bytes]) -> None:
    """Create a private directory with all of the files, or nothing. Raise EEXIST if it exists."""
    with ExitStack() as undo:
        path.mkdir(0o700)
        undo.callback(shutil.rmtree, path)
        for name, data in files.items():
            for parent in reversed(Path(name).parents):
                (path / parent).mkdir(0o700, exist_ok=True)
            replace_file(path / name, data)
        undo.pop_all()
    if warning := privacy_warning(path):
        report(f"warning: {warning}")


def replace_file(path: Path, data: bytes) -> None:
    """Write a private file atomically."""
    fd, temporary = tempfile.mkstemp(dir=path.parent, prefix=".")
    with ExitStack() as undo:
        undo.callback(os.unlink, temporary)
        with open(fd, "wb") as stream:
            stream.write(data)
            stream.flush()
            sync_file(fd)
        os.chmod(temporary, 0o700 if path.name == SCRIPT else 0o600)
        os.replace(temporary, path)
        undo.pop_all()


def write_deployment(plan: Plan, directory: str) -> None:
    """Write the directory, and print the choices and the next steps."""
    root = Path(directory)
    files = {f"{place}/{name}": data for place, found in _directories(plan) for name, data in found.items()}
    create_directory(root, files | {FORMAT_FILE: FORMAT})
    choices = [
        f"TLS on both sides, with certificates until {expiry(CERTIFICATE_DAYS)}; `volgraph renew` extends them",
        *plan.choices,
        "servers run as root with reduced capabilities, and do not start without their disk",
        f"a keeper heals from {', '.join(plan.keepers) or 'the client'}, with one scrub every {units.SCRUB_INTERVAL}",
        f"clients mount the volume at {plan.mount}, for all users",
    ]
    print(f"wrote {quoted(directory)}, with these choices:", *choices, sep="\n  - ", flush=True)
    for warning in plan.warnings:
        report(f"warning: {warning}")
    if not plan.is_new:
        print("\nFirst stop the volume's present clients and servers, and disable their units.")
    if any("url" in node.options for node in plan.specs.main.of_type("features/follow")):
        print(f"\nOn each host, put the bucket's credentials in {units.home(plan.volume)}/environment, as NAME=VALUE.")
    print("\nInstall volgraph on each host, then run these in any order:")
    print(*install_commands(root, map(host_name, _hosts(plan))), sep="\n")
    ports = sorted({served_by(file).port for file in plan.specs.servers})
    print(f"\nAll hosts must reach the servers on TCP port {', '.join(map(str, ports))}.")
    print(f"Keep {quoted(directory)} private, and on none of them: it has the authority's key.")


def install_commands(root: Path, servers: Iterable[str], client: bool = True) -> Iterator[str]:
    """Yield the commands that install the directories of these names."""
    if IS_WINDOWS:
        yield "    # in a POSIX shell, such as Git Bash"
    for name in servers:
        yield _install_command(root / SERVERS / name, host_of(name))
    if client:
        yield _install_command(root / CLIENT, "CLIENT")


def _install_command(directory: Path, host: str) -> str:
    return f"    sh {sh_quoted(operand((directory / SCRIPT).as_posix()))} {sh_quoted(f'root@{host}')}"
