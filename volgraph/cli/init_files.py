"""The files that `init` writes without `--deploy`, and the steps that take them to the servers.

    data.vol        data.tls/        the clients' spec, and its key and certificates
    data.NAME.vol   data.NAME.tls/   the same for each server
    data.authority/                  the authority's key, which only `renew` reads

A spec names its TLS directory by a relative path, so the two work in any directory on any host.
"""

import errno
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from shutil import rmtree

from volgraph.graph.runtime.local_files import privacy_warning
from volgraph.graph.status import Remedy, refusal
from volgraph.graph.status.text import prose_list, sh_quoted
from volgraph.text import quoted
from volgraph.volspec.durability import sync_file
from volgraph.volspec.problem import printable

from .common import report
from .deploy.credentials import CERTIFICATE_DAYS, add_tls, authority_files, client_files, server_files
from .deploy.layout import FORMAT, FORMAT_FILE, create_directory
from .init_specs import SpecFile, Specs, operand, served_by
lazy from .deploy.authority import Authority

TLS_SUFFIX, AUTHORITY_SUFFIX = ".tls", ".authority"

type Directories = dict[str, dict[str, bytes]]
"""The files of each directory, by its path."""


def use_tls(specs: Specs) -> None:
    add_tls(specs.main, specs.stem + TLS_SUFFIX)
    for file in specs.servers:
        add_tls(file, Path(file.path).stem + TLS_SUFFIX)


def tls_path(file: SpecFile) -> str:
    assert file.tls_directory
    return os.path.join(os.path.dirname(file.path), file.tls_directory)


def authority_path(specs: Specs) -> str:
    return os.path.join(os.path.dirname(specs.main.path), specs.stem + AUTHORITY_SUFFIX)


def check_new_tls_directories(specs: Specs) -> None:
    paths = [*map(tls_path, (*specs.servers, specs.main)), authority_path(specs)]
    if taken := [path for path in paths if os.path.lexists(path)]:
        fact = f"existing certificates are never overwritten: {', '.join(taken)}"
        raise refusal(errno.EEXIST, fact, Remedy("choose another name, or remove them if no spec uses them"))


def issue_files(file: SpecFile, authority: Authority, days: int) -> dict[str, bytes]:
    """Issue the files that one spec names. Only a server that connects to others gets a client's key."""
    files = {} if file.served is None else server_files(authority, file.served.host, days)
    if file.of_type("protocol/client"):
        files |= client_files(authority, days)
    return files


def new_tls_directories(specs: Specs) -> Directories:
    """Create an authority, and issue the files of all specs."""
    authority = Authority.create()
    issued = {tls_path(file): issue_files(file, authority, CERTIFICATE_DAYS) for file in (*specs.servers, specs.main)}
    return issued | {authority_path(specs): authority_files(authority) | {FORMAT_FILE: FORMAT}}


def create_files(files: Sequence[SpecFile], directories: Mapping[str, Mapping[str, bytes]]) -> None:
    """Create private directories, and then the specs that need them: all of them, or none."""
    with ExitStack() as undo:
        for path, contents in directories.items():
            create_directory(Path(path), contents)
            undo.callback(rmtree, path)
        for file in files:
            fd = os.open(file.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if file.has_password else 0o666)
            undo.callback(os.unlink, file.path)
            with open(fd, "wb") as stream:
                stream.write(file.text().encode(errors="surrogateescape"))
                stream.flush()
                sync_file(fd)
        undo.pop_all()


def print_written(files: Sequence[SpecFile]) -> None:
    for file in files:
        paths = [file.path, tls_path(file)] if file.tls_directory else [file.path]
        print(printable(f"wrote {prose_list(paths)}"), flush=True)
        if file.has_password and (warning := privacy_warning(file.path)):
            report(f"warning: {warning}")


def step(*commands: Sequence[str], is_local: bool = True) -> str:
    """Format commands as one indented line, for this machine's shell or for that of a server."""
    quote = quoted if is_local else sh_quoted
    return "    " + " && ".join(" ".join(map(quote, words)) for words in commands)


def server_steps(file: SpecFile, init_options: Sequence[str]) -> Iterator[str]:
    """Yield the instructions that start a server. With `init_options`, they format its bricks first."""
    member, path = served_by(file), operand(file.path)
    if not member.is_here:
        sources = ("-rp", path, operand(tls_path(file))) if file.tls_directory else ("-p", path)
        yield f"\nCopy the files of {member.name} to its server:"
        yield step(("scp", *sources, f"{member.host}:"))
        path = os.path.basename(path)
    directories = [node.options["directory"] for node in file.of_type("storage/posix")]
    missing = [each for each in directories if not (member.is_here and os.path.isdir(each))]
    create = [("mkdir", "-p", *missing)] if missing else []
    prepare = [("volgraph", "init", *init_options, path)] if init_options else []
    yield f"\nRun this {'here' if member.is_here else f'on {member.host}'}, and leave it running:"
    yield step(*create, *prepare, ("volgraph", "serve", path), is_local=False)
