"""A brick that runs as root grants an unprivileged caller the same access as the kernel does."""

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.cases import nightly
from tests.support.storage.permission_table import (
    CALLER,
    FOREIGN_GROUP,
    GROUP,
    LONG_AGO,
    OPEN,
    OTHER_USER,
    PLAIN,
    SAMPLE_ACL,
    SECOND_GROUP,
    SECURITY,
    TRUSTED,
    USER,
    Case,
    Permissions,
    State,
    Verdict,
    cases,
    kernel_verdicts,
)
from volgraph.graph import NOW_NS, Call, Fd, Gfid, Graph, Loc, NewAttributes, Translator
from volgraph.testing.conformance.harness import FopBench, at
from volgraph.translators import Memory, Posix
from volgraph.translators.storage import permissions
from volgraph.translators.storage import permissions as acls

pytestmark = pytest.mark.anyio

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
CASES = 700
CASES_IN_SOAK = 5000

BRICKS: dict[str, Callable[[Path], Translator]] = {
    "memory": lambda _: Memory("brick"),
    "posix-xattr": lambda directory: Posix("brick", directory=str(directory), metadata="xattr"),
    "posix-sidecar": lambda directory: Posix("brick", directory=str(directory), metadata="sidecar"),
}


class Bench(FopBench):
    """Its gfids share a prefix, so that the handles need few directories."""

    def new_gfid(self) -> Gfid:
        return Gfid(b"\xab\xcd" + super().new_gfid()[2:])


class Scenario:
    """One case on a brick: built by root, tried by the caller."""

    def __init__(self, bench: FopBench) -> None:
        self.top, self.bench = bench.top, bench
        self.gfids: dict[str, Gfid] = {}

    def caller(self) -> Call:
        return Call(CALLER, GROUP, (SECOND_GROUP,), 77, xdata={"gfid-req": self.bench.new_gfid()})

    async def build(self, number: int, case: Case) -> None:
        scene = await self.bench.directory(b"%d" % number)
        for path in ("d", "e"):
            self.gfids[path] = await self.bench.directory(path.encode(), scene)
        for path in ("d/s", "e/t"):
            self.gfids[path] = await self.bench.directory(path[2:].encode(), self.gfids[path[0]])
        for path in ("d/f", "e/g"):
            self.gfids[path] = await self.bench.file(path[2:].encode(), b"0123456789", self.gfids[path[0]])
        settings = {"d/f": case.f, "d/s": case.s, "e/g": PLAIN, "e/t": PLAIN, "e": OPEN, "d": case.d}
        for path, thing in settings.items():
            await self.set_permissions(Loc(self.gfids[path]), thing)

    async def set_permissions(self, loc: Loc, thing: Permissions) -> None:
        root = Call()
        await self.top.setxattr(root, loc, {USER: b"1", TRUSTED: b"1"})
        await self.top.setattr(root, loc, NewAttributes(uid=thing.owner, gid=thing.group))
        await self.top.setattr(root, loc, NewAttributes(mode=thing.mode))
        value = thing.access_list()
        if value is not None:
            await self.top.setxattr(root, loc, {acls.ACCESS: value})

    async def state(self) -> State:
        found: State = {}
        for directory in ("d", "e"):
            for entry in await self.bench.listed(self.gfids[directory], plus=True):
                assert entry.iatt is not None
                found[f"{directory}/{entry.name.decode()}"] = (entry.iatt.mode, entry.iatt.uid, entry.iatt.gid)
        return found

    async def error(self, operation: str) -> str:
        kind, colon, on_object = operation.partition(": ")
        try:
            if colon:
                await self.on_an_object(on_object, self.gfids["d/f" if kind == "file" else "d/s"], kind == "directory")
            else:
                await self.in_a_directory(operation)
        except OSError as error:
            return errno.errorcode[error.errno or 0]
        return ""

    async def opened(self, gfid: Gfid, flags: int, is_dir: bool = False) -> Fd:
        fd = self.bench.new_fd(gfid, flags)
        if is_dir and not flags & os.O_NOATIME:
            await self.top.opendir(self.caller(), Loc(gfid), fd)
        else:
            await self.top.open(self.caller(), Loc(gfid), flags, fd)
        return fd

    async def on_an_object(self, operation: str, gfid: Gfid, is_dir: bool) -> None:
        top, call, loc = self.top, self.caller(), Loc(gfid)
        open_flags = {
            "open to read": os.O_RDONLY,
            "open to write": os.O_WRONLY,
            "open for both": os.O_RDWR,
            "open and empty": os.O_WRONLY | os.O_TRUNC,
            "open without access time": os.O_RDONLY | os.O_NOATIME,
        }
        masks = {"may read": 4, "may write": 2, "may execute": 1, "may all": 7}
        changes = {
            "chmod": NewAttributes(mode=0o640),
            "chmod with set-group-id": NewAttributes(mode=0o2770),
            "chown to itself": NewAttributes(uid=CALLER),
            "chown to a stranger": NewAttributes(uid=OTHER_USER),
            "chgrp to a group of its own": NewAttributes(gid=SECOND_GROUP),
            "chgrp to a foreign group": NewAttributes(gid=FOREIGN_GROUP),
            "touch": NewAttributes(atime_ns=NOW_NS, mtime_ns=NOW_NS),
            "set times": NewAttributes(atime_ns=LONG_AGO, mtime_ns=LONG_AGO),
        }
        xattrs: dict[str, Callable[[], Awaitable[Any]]] = {
            "get user xattr": lambda: top.getxattr(call, loc, USER),
            "set user xattr": lambda: top.setxattr(call, loc, {USER: b"2"}),
            "remove user xattr": lambda: top.removexattr(call, loc, USER),
            "get trusted xattr": lambda: top.getxattr(call, loc, TRUSTED),
            "set trusted xattr": lambda: top.setxattr(call, loc, {TRUSTED: b"2"}),
            "remove trusted xattr": lambda: top.removexattr(call, loc, TRUSTED),
            "set security xattr": lambda: top.setxattr(call, loc, {SECURITY: b"2"}),
            "set access list": lambda: top.setxattr(call, loc, {acls.ACCESS: SAMPLE_ACL}),
        }
        if operation in open_flags:
            await self.opened(gfid, open_flags[operation], is_dir)
        elif operation == "write":
            fd = await self.opened(gfid, os.O_WRONLY)
            await top.writev(call, fd, b"x", 0)
        elif operation == "truncate":
            await top.truncate(call, loc, 1)
        elif operation in masks:
            await top.access(call, loc, masks[operation])
        elif operation in changes:
            await top.setattr(call, loc, changes[operation])
        else:
            await xattrs[operation]()

    async def in_a_directory(self, operation: str) -> None:
        top, call = self.top, self.caller()
        d, e = self.gfids["d"], self.gfids["e"]
        f, s, n = at(d, b"f"), at(d, b"s"), at(d, b"n")
        exclusive = os.O_CREAT | os.O_EXCL | os.O_WRONLY
        fd = self.bench.new_fd()
        operations: dict[str, Callable[[], Awaitable[Any]]] = {
            "look up": lambda: top.lookup(call, f),
            "look up nothing": lambda: top.lookup(call, n),
            "list": lambda: top.opendir(call, Loc(d), fd),
            "create": lambda: top.create(call, n, exclusive, 0o2755, 0, fd),
            "create over": lambda: top.create(call, f, os.O_CREAT | os.O_RDWR, 0o644, 0, fd),
            "create what is there": lambda: top.create(call, f, exclusive, 0o644, 0, fd),
            "mkdir": lambda: top.mkdir(call, n, 0o755, 0),
            "mkdir what is there": lambda: top.mkdir(call, f, 0o755, 0),
            "symlink": lambda: top.symlink(call, b"t", n, 0),
            "make a fifo": lambda: top.mknod(call, n, stat.S_IFIFO | 0o644, 0, 0),
            "make a device": lambda: top.mknod(call, n, stat.S_IFCHR | 0o644, os.makedev(1, 3), 0),
            "unlink": lambda: top.unlink(call, f),
            "unlink nothing": lambda: top.unlink(call, n),
            "unlink a directory": lambda: top.unlink(call, s),
            "rmdir": lambda: top.rmdir(call, s),
            "rmdir a file": lambda: top.rmdir(call, f),
            "rename": lambda: top.rename(call, f, n),
            "rename to itself": lambda: top.rename(call, f, f),
            "rename nothing": lambda: top.rename(call, n, at(e, b"n")),
            "move out": lambda: top.rename(call, f, at(e, b"n")),
            "move in": lambda: top.rename(call, at(e, b"g"), n),
            "move in over": lambda: top.rename(call, at(e, b"g"), f),
            "move a directory out": lambda: top.rename(call, s, at(e, b"n")),
            "move a directory in": lambda: top.rename(call, at(e, b"t"), n),
            "rename a directory": lambda: top.rename(call, s, n),
            "link out": lambda: self.link("d/f", at(e, b"n")),
            "link in": lambda: self.link("e/g", n),
            "link over": lambda: self.link("e/g", f),
        }
        await operations[operation]()

    async def link(self, path: str, new: Loc) -> None:
        """link begins with a lookup of the old name, as in the kernel."""
        await self.top.lookup(self.caller(), at(self.gfids[path[0]], path[2:].encode()))
        await self.top.link(self.caller(), Loc(self.gfids[path]), new)


@pytest.fixture(scope="module")
def anyio_backend() -> str:
    """One event loop is enough: a brick decides the same on each."""
    return "asyncio"


type Table = tuple[list[Case], list[Verdict]]


def kernel_table(base: Path, count: int, seed: int = 1) -> Table:
    drawn = cases(count, seed)
    return drawn, kernel_verdicts(base, drawn)


@pytest.fixture(scope="module")
def table(tmp_path_factory: pytest.TempPathFactory) -> Table:
    return kernel_table(tmp_path_factory.mktemp("kernel"), CASES)


async def differences(
    top: Translator, drawn: list[Case], wanted: list[Verdict], stop_at_first: bool = False
) -> list[str]:
    found: list[str] = []
    async with Graph(top):
        bench = Bench(top)
        for number, (case, verdict) in enumerate(zip(drawn, wanted, strict=True)):
            scene = Scenario(bench)
            await scene.build(number, case)
            actual = Verdict(await scene.error(case.operation), await scene.state())
            if actual != verdict:
                changed = {path: oct(st[0]) for path, st in actual.state.items() if verdict.state.get(path) != st}
                expected = {path: oct(st[0]) for path, st in verdict.state.items() if actual.state.get(path) != st}
                found.append(
                    f"{case}: {actual.error or 'done'} {changed}, the kernel: {verdict.error or 'done'} {expected}"
                )
            bench.close_all()
            if found and stop_at_first:
                break
    return found


def describe(found: list[str]) -> str:
    return f"{len(found)} differ:\n" + "\n".join(found[:20])


@needs_root
@pytest.mark.parametrize(("brick", "count"), [("memory", CASES), ("posix-xattr", 350), nightly("posix-sidecar", 350)])
async def test_brick_permission_checks_match_kernel(table: Table, brick: str, count: int, tmp_path: Path) -> None:
    drawn, verdicts = table
    found = await differences(BRICKS[brick](tmp_path), drawn[:count], verdicts[:count])
    assert not found, describe(found)


@needs_root
@pytest.mark.soak
@pytest.mark.parametrize("brick", BRICKS)
async def test_brick_permission_checks_match_kernel_in_many_random_cases(
    brick: str, tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    seed = int.from_bytes(os.urandom(4), "big")
    (tmp_path / "plain").mkdir()
    (tmp_path / "brick").mkdir()
    found = await differences(BRICKS[brick](tmp_path / "brick"), *kernel_table(tmp_path / "plain", CASES_IN_SOAK, seed))
    summary = f"{brick}, seed {seed}: {CASES_IN_SOAK} cases, {len(found)} decided otherwise than by the kernel"
    record_property("permissions", summary)
    assert not found, describe(found)


def allow_all(*_: object) -> None:
    """A check that never refuses."""


permitted = acls.permitted


def maskless(acl: acls.Acl) -> acls.Acl:
    return [entry for entry in acl if entry.tag != acls.MASK]


DEFECTS: dict[str, tuple[object, str, Callable[..., object]]] = {
    "access is not checked": (permissions, "check_access", allow_all),
    "open is not checked": (permissions, "check_open", allow_all),
    "search is not checked": (permissions, "check_search", allow_all),
    "create is not checked": (permissions, "check_create", allow_all),
    "remove is not checked": (permissions, "check_remove", allow_all),
    "rename is not checked": (permissions, "check_rename", allow_all),
    "link is not checked": (permissions, "check_link", allow_all),
    "getxattr is not checked": (permissions, "check_get_xattr", allow_all),
    "setxattr is not checked": (permissions, "check_set_xattr", allow_all),
    "setattr is not checked": (permissions, "check_attributes", lambda call, subject, new, *_: new),
    "supplementary groups are ignored": (permissions, "in_group", lambda call, gid: call.gid == gid),
    "ACLs are ignored": (acls, "permitted", lambda *_: False),
    "the mask is ignored": (acls, "permitted", lambda acl, *args: permitted(maskless(acl), *args)),
    "write keeps set-id bits": (permissions, "mode_after_write", lambda call, st: st.st_mode),
    "sticky bit is ignored": (stat, "S_ISVTX", lambda: None),
}


@needs_root
@pytest.mark.parametrize("defect", DEFECTS)
async def test_planted_permission_bug_is_detected(table: Table, defect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    module, name, replacement = DEFECTS[defect]
    monkeypatch.setattr(module, name, 0 if isinstance(getattr(module, name), int) else replacement)
    assert await differences(Memory("brick"), *table, stop_at_first=True)
