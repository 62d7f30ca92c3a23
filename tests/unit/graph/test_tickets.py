"""A ticket is spent at most once. It may be lost, but never duplicated."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, nullcontext
from pathlib import Path

import pytest

import volgraph
from tests.support.storage.unprivileged import run_unprivileged, user_directory
from volgraph.graph import host
from volgraph.graph.runtime import local_files, tickets
from volgraph.graph.runtime.local_files import state_directory
from volgraph.graph.runtime.tickets import OPEN, PROCESS_TICKETS, MemoryTickets, Subject, TicketFiles
from volgraph.translators import Afr, Memory, Posix
from volgraph.volspec import durability

PAIR = Subject(("a0", "b0"))


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    """The directory of the ticket files. It does not exist yet."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("LOCALAPPDATA", raising=False)
    return tmp_path / "state/volgraph/tickets"


@pytest.fixture(params=[TicketFiles, MemoryTickets])
def store(request):
    return request.param()


@pytest.fixture
def files():
    """A store with the open ticket `01`."""
    store = TicketFiles()
    store.issue("01", PAIR)
    return store


def set_home(monkeypatch, home):
    monkeypatch.delenv("XDG_STATE_HOME")
    for variable in "HOME", "USERPROFILE":
        monkeypatch.setenv(variable, str(home))


def usable(store, *candidates):
    return [ticket for ticket in candidates if store.vote(ticket) is not None]


# --- spending ---------------------------------------------------------------------------------------------------------


def test_ticket_is_spent_on_the_first_choice_only(store):
    store.issue("01", PAIR)

    assert store.vote("01") == OPEN
    assert [store.spend("01", choice) for choice in ("a0", "b0", "a0")] == ["a0"] * 3
    assert store.vote("01") == "a0"


def test_unknown_ticket_cannot_be_spent(store):
    assert (store.vote("01"), store.spend("01", "a0")) == (None, None)
    store.issue("0102", PAIR)
    store.spend("0102", "a0")

    assert (store.vote("01"), store.spend("01", "a0")) == (None, None)


@pytest.mark.skipif(host.IS_WINDOWS, reason="on Windows, a lock keeps the rival out")
@pytest.mark.parametrize("rival", ["a0", "b0"])
def test_spender_that_loses_the_rename_returns_the_winning_choice(rival, files, monkeypatch):
    rename = Path.rename

    def overtaken(path, target):
        monkeypatch.setattr(Path, "rename", rename)
        assert TicketFiles().spend("01", rival) == rival
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", overtaken)

    assert files.spend("01", "a0") == rival


SPENDER = """
import sys
from volgraph.graph.runtime.tickets import TicketFiles
print("ready", flush=True)
for line in sys.stdin:
    print(TicketFiles().spend(line.strip(), sys.argv[1]), flush=True)
"""


@pytest.mark.slow
def test_concurrent_processes_agree_on_one_choice(directory):
    with ExitStack() as stack:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        spenders = [
            stack.enter_context(subprocess.Popen([sys.executable, "-c", SPENDER, choice], **pipes))
            for choice in PAIR.disks
        ]
        assert [each.stdout.readline() for each in spenders] == ["ready\n"] * 2
        for number in range(10):
            TicketFiles().issue(ticket := f"{number:02x}", PAIR)
            for each in spenders:
                print(ticket, file=each.stdin)
            (vote,) = {each.stdout.readline().strip() for each in spenders}
            assert vote in PAIR.disks
            assert os.listdir(directory) == [f"{ticket}.{vote}"]
            spenders.reverse()


@pytest.fixture
def synced(monkeypatch):
    """The entries of each directory at the time of its last sync."""
    entries = {}
    monkeypatch.setattr(durability, "sync_directory", lambda path: entries.update({path: os.listdir(path)}))
    return entries


def test_new_ticket_is_synced_with_the_directories_created_for_it(directory, synced):
    TicketFiles().issue("01", PAIR)

    assert sorted(synced.values()) == [["01"], ["state"], ["tickets"], ["volgraph"]]


def test_spend_syncs_the_rename_of_a_process_that_died_before_its_sync(files, directory, synced):
    (directory / "01").rename(directory / "01.b0")

    assert files.spend("01", "a0") == "b0"
    assert synced == {directory: ["01.b0"]}


# --- copies and damage ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_spent", [False, True])
def test_ticket_copied_to_another_host_is_void(is_spent, files, tmp_path, monkeypatch):
    if is_spent:
        files.spend("01", "a0")
    shutil.copytree(tmp_path / "state", tmp_path / "clone")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "clone"))

    assert (files.vote("01"), files.spend("01", "b0")) == (None, None)


def test_backup_of_an_open_ticket_cannot_be_spent_again(files, directory):
    backup = (directory / "01").read_bytes()
    files.spend("01", "a0")
    (directory / "01").write_bytes(backup)

    assert files.spend("01", "b0") is None
    assert sorted(os.listdir(directory)) == ["01", "01.a0"]


def test_ticket_survives_a_rename_of_the_state_directory(files, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str((tmp_path / "state").rename(tmp_path / "moved")))

    assert files.spend("01", "a0") == "a0"


def edited(**fields):
    return lambda stored: json.dumps(json.loads(stored) | fields).encode()


DAMAGE = {
    "empty": lambda _: b"",
    "truncated": lambda stored: stored[:-1],
    "zeroed": lambda stored: bytes(len(stored)),
    "not text": lambda _: b"\xff\xfe\xfd",
    "list": lambda _: b"[]",
    "null": lambda _: b"null",
    "no fields": lambda _: b"{}",
    "later version": edited(version=tickets.VERSION + 1),
    "malformed disks": edited(disks=7),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_damaged_ticket_is_void_and_does_not_block_the_next(damage, files, directory):
    path = directory / "01"
    path.write_bytes(DAMAGE[damage](path.read_bytes()))

    assert (files.vote("01"), files.spend("01", "a0")) == (None, None)
    files.issue("02", PAIR)
    assert files.spend("02", "a0") == "a0"


@pytest.mark.slow
@pytest.mark.linux
def test_forked_child_has_no_tickets_in_memory():
    script = """
import os
from volgraph.graph.runtime.tickets import PROCESS_TICKETS, Subject
PROCESS_TICKETS.issue("01", Subject())
if child := os.fork():
    os.waitpid(child, 0)
print(PROCESS_TICKETS.spend("01", "a0" if child else "b0"))
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True).split() == ["None", "a0"]


# --- replacement and the cap ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_spent", [False, True])
@pytest.mark.parametrize("disks", [("a0", "b0"), ("b0", "a0"), ("a0", "b1")], ids=["same", "reordered", "new disk"])
def test_new_ticket_replaces_only_that_of_its_pair(disks, is_spent, store):
    store.issue("01", PAIR)
    store.issue("02", Subject(("c0", "d0")))
    if is_spent:
        store.spend("01", "a0")

    store.issue("03", Subject(disks))

    assert usable(store, "01", "02", "03") == ["02", "03"]


@pytest.fixture
def issue(store, directory, monkeypatch):
    """Issues tickets for separate pairs, with a cap of three."""
    monkeypatch.setattr(tickets, "TICKETS_MAX", 3)

    def issue(ticket, *bricks):
        store.issue(ticket, Subject((f"a{ticket}", f"b{ticket}"), (*map(str, bricks),)))
        if store.is_durable:  # consecutive files may otherwise have the same time
            os.utime(directory / ticket, (int(ticket, 16),) * 2)

    return issue


def test_oldest_tickets_are_dropped_beyond_the_cap(store, issue):
    for ticket in "12345":
        issue(ticket)

    assert usable(store, *"12345") == [*"345"]


def test_replacement_at_the_cap_drops_no_other_ticket(store, issue):
    for ticket in "123":
        issue(ticket)

    store.issue("4", Subject(("a3", "b3")))

    assert usable(store, *"1234") == [*"124"]


@pytest.mark.parametrize("bricks", [(), ("mounted", "unplugged")], ids=["servers", "one disk left"])
def test_vanished_pairs_are_dropped_before_an_older_one_that_may_exist(bricks, store, issue, tmp_path):
    (tmp_path / "mounted").mkdir()
    issue("1", *(tmp_path / name for name in bricks))

    for ticket in "2345":
        issue(ticket, tmp_path / f"a{ticket}", tmp_path / f"b{ticket}")

    assert usable(store, *"12345") == [*"145"]


def test_void_files_count_towards_the_cap(files, directory, monkeypatch):
    monkeypatch.setattr(tickets, "TICKETS_MAX", 3)
    for name in "2345":
        (directory / name).touch()

    files.issue("06", Subject(("c0", "d0")))

    assert len(os.listdir(directory)) == 3


# --- the state directory ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"XDG_STATE_HOME": "{}/xdg", "LOCALAPPDATA": "{}/app"}, "xdg/volgraph"),
        ({"LOCALAPPDATA": "{}/app"}, "app/volgraph"),
        ({}, ".local/state/volgraph"),
        ({"XDG_STATE_HOME": ""}, ".local/state/volgraph"),
        ({"XDG_STATE_HOME": "relative"}, ".local/state/volgraph"),
    ],
)
def test_state_directory_is_the_first_absolute_candidate(variables, expected, tmp_path, monkeypatch):
    set_home(monkeypatch, tmp_path)
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value.format(tmp_path))

    assert state_directory() == tmp_path / expected


@pytest.mark.linux
def test_ticket_directory_is_private(files, directory):
    assert directory.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("home", ["missing", "relative", pytest.param("foreign", marks=pytest.mark.linux)])
def test_unusable_home_is_an_error_and_stays_untouched(home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    set_home(monkeypatch, {"missing": tmp_path / "missing", "relative": ".", "foreign": tmp_path}[home])
    if home == "foreign":
        monkeypatch.setattr(local_files, "geteuid", lambda: host.geteuid() + 1)

    with pytest.raises(FileNotFoundError):
        TicketFiles().issue("01", PAIR)

    assert os.listdir(tmp_path) == []


@pytest.mark.linux
def test_ticket_in_a_read_only_directory_does_not_count(monkeypatch):
    def main():
        store = TicketFiles()
        store.issue("01", PAIR)
        (state_directory() / "tickets").chmod(0o500)
        with pytest.raises(PermissionError):
            store.issue("02", Subject(("c0", "d0")))
        return str([store.vote("01"), store.spend("01", "a0")])

    with user_directory() as state:
        monkeypatch.setenv("XDG_STATE_HOME", str(state))
        assert run_unprivileged(main) == "[None, None]"


# --- in a mirror ------------------------------------------------------------------------------------------------------


def disk_pair(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir(exist_ok=True)
    return Afr("m", [Posix(name, directory=str(tmp_path / name)) for name in "ab"])


@pytest.mark.anyio
async def test_memory_pair_fails_over_without_a_file(tmp_path):
    async with volgraph.open(Afr("m", [Memory("a"), b := Memory("b")])) as vol:
        b.crash()
        await vol.write_bytes("/f", b"new")
        assert await vol.read_bytes("/f") == b"new"

    assert os.listdir(tmp_path) == []


@pytest.mark.anyio
async def test_disk_pair_keeps_one_file_through_opens_and_failovers(tmp_path, directory):
    seen = set()
    for replica in 0, 1:
        async with volgraph.open(mirror := disk_pair(tmp_path)) as vol:
            mirror.children[replica].go_down("unplugged")
            await vol.write_bytes("/f", b"new")
        async with volgraph.open(disk_pair(tmp_path)) as vol:
            assert (await vol.heal()).clean
        (name,) = os.listdir(directory)
        assert TicketFiles().vote(name) == OPEN
        seen.add(name)

    assert len(seen) == 2


@pytest.mark.anyio
@pytest.mark.parametrize("replica", [0, 1])
async def test_disk_pair_without_a_home_fails_over_while_its_process_runs(replica, tmp_path, monkeypatch):
    set_home(monkeypatch, tmp_path / "missing")
    async with volgraph.open(mirror := disk_pair(tmp_path)) as vol:
        assert (await vol.health()).verdict == "healthy"
        mirror.children[replica].go_down("unplugged")
        await vol.write_bytes("/f", b"new")
        assert await vol.read_bytes("/f") == b"new"

    assert sorted(os.listdir(tmp_path)) == ["a", "b"]


@pytest.mark.anyio
@pytest.mark.parametrize("has_home", [False, True])
async def test_disk_pair_starts_with_one_replica_only_if_its_ticket_was_in_a_file(has_home, tmp_path, monkeypatch):
    set_home(monkeypatch, tmp_path if has_home else tmp_path / "missing")
    async with volgraph.open(disk_pair(tmp_path)) as vol:
        await vol.write_bytes("/f", b"old")
    PROCESS_TICKETS.clear()  # the process exits
    mirror = disk_pair(tmp_path)
    (tmp_path / "b").rename(tmp_path / "unplugged")

    with nullcontext() if has_home else pytest.raises(OSError, match="a: it waits for b"):
        async with volgraph.open(mirror) as vol:
            assert await vol.read_bytes("/f") == b"old"
