"""On real bricks: a scrub sets an outvoted copy aside, and the hints about conflicts overwrite no file."""

import json
import os
import shlex
import shutil
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command
from tests.support.status import printed_commands
from volgraph.translators import Afr, Cipher, Posix

TABLE = b"n\n" + b"100\n" * 1000


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def rot(path, offset=22, data=b"9"):
    before = os.stat(path)
    with open(path, "r+b") as file:
        file.seek(offset)
        file.write(data)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def set_aside(brick):
    return sorted(Path(brick).absolute().glob(".glusterfs/volgraph.set-aside/*/*"))


def store_table(*bricks):
    assert command("init", "v.vol", *bricks).returncode == 0
    with volgraph.open_sync("v.vol") as vol:
        vol.put("/day.csv", TABLE)


def test_scrub_sets_rotten_copy_aside_and_reports_where(caplog):
    store_table(*"abc")
    rot("b/day.csv")
    rotten = Path("b/day.csv").read_bytes()

    done = command("scrub", "v.vol")

    (saved,) = set_aside("b")
    assert (done.returncode, saved.read_bytes(), saved.stat().st_mode & 0o777) == (0, rotten, 0o600)
    assert str(saved) in done.stdout
    assert str(saved) in caplog.text + done.stderr
    for brick in "abc":
        assert {path.name: path.read_bytes() for path in Path(brick).glob("[!.]*")} == {"day.csv": TABLE}
    assert str(saved.parent.parent) in command("status", "v.vol").stdout
    assert not printed_commands(command("versions", "v.vol").stdout)


def test_second_client_scrubs_through_the_owner():
    store_table(*"abc")
    rot("b/day.csv")
    with volgraph.open_sync("v.vol"), volgraph.open_sync("v.vol") as second:
        report = second.scrub()
    assert report.clean
    assert str(set_aside("b")[0]) in report.healed[0].reason


def test_scrub_without_a_disk_is_incomplete_everywhere():
    store_table(*"abc")
    os.rename("c", "unplugged")
    with volgraph.open_sync("v.vol") as owner, volgraph.open_sync("v.vol") as second:
        assert [(each.clean, each.uncompared) for each in (owner.scrub(), second.scrub())] == [(False, ["c"])] * 2
    done = command("scrub", "--format", "json", "v.vol")
    assert (done.returncode, json.loads(done.stdout)["uncompared"]) == (1, ["c"])


def test_outvoted_copy_keeps_its_holes_and_xattrs():
    store_table(*"abc")
    with volgraph.open_sync("v.vol") as vol:
        vol.truncate("/day.csv", 1 << 36)
        vol.setxattr("/day.csv", "user.salt", b"\x01")
    rot("b/day.csv")

    assert command("scrub", "v.vol").returncode == 0

    saved, xattrs = set_aside("b")
    assert (saved.stat().st_size, saved.stat().st_blocks < 1 << 13) == (1 << 36, True)
    assert xattrs.read_text() == f"# file: {saved.name}\nuser.salt=0x01\n"


def test_outvoted_copy_below_a_cipher_stays_encrypted_and_can_be_decrypted():
    def encrypted(name):
        Path(name).mkdir(exist_ok=True)
        return Cipher(name, [Posix(f"{name}-disk", directory=Path(name).absolute())], key_file=key)

    key = Path("key").absolute()
    assert command("keygen", str(key)).returncode == 0
    with volgraph.open_sync(Afr("mirror", [encrypted(name) for name in "abc"])) as vol:
        vol.put("/f", b"old secret")
        old = Path("b/f").read_bytes()
        vol.put("/f", b"new secret")
        vol.heal()
        rot("b/f", 0, old)
        assert vol.scrub().clean
        assert (vol.listdir("/"), vol.read_bytes("/f")) == (["f"], b"new secret")

    (saved,) = set_aside("b")
    assert saved.read_bytes() == old
    with volgraph.open_sync(encrypted("scratch")) as vol:
        vol.put("/f", b"")
        shutil.copyfile(saved, "scratch/f")
        assert vol.read_bytes("/f") == b"old secret"


def local_files():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file() and ".glusterfs" not in path.parts}


def follow_hints_twice(*argv):
    """Run each hint that is not meant to remove something, edit what it has fetched, and do it all again."""
    for _ in range(2):
        hints = [shlex.split(line)[1:] for line in printed_commands(command(*argv).stdout)]
        hints = [each for each in hints if each[0] != "rm" and "--discard" not in each]
        assert hints
        for hint in hints:
            before = local_files()
            assert command(*hint).returncode == 0
            assert local_files().items() > before.items()
            Path(hint[-1]).write_text("edited")


@pytest.mark.parametrize("name", ["day.csv", "x" * 251 + ".txt"], ids=["table", "long"])
def test_hints_about_a_conflict_overwrite_no_file(name):
    store_table(*"ab")
    assert command("mv", "v.vol:/day.csv", "v.vol:/moved").returncode == 0
    assert command("mv", "v.vol:/moved", f"v.vol:/{name}").returncode == 0
    rot(f"b/{name}")
    assert command("scrub", "v.vol").returncode == 1

    follow_hints_twice("heal", "--info", "v.vol")
    assert command("resolve", f"v.vol:/{name}", "source=a").returncode == 0
    follow_hints_twice("versions", f"v.vol:/{name}")

    assert [path.name for path in Path("a").glob("*" + Path(name).suffix)] == [name]
    assert Path("b", name).read_bytes() == TABLE


def test_no_hint_puts_a_conflict_copy_of_an_earlier_release_over_its_file():
    store_table(*"abc")
    with volgraph.open_sync("v.vol") as vol:
        vol.put("/day.conflict-b-2025-12-31.csv", b"rotten")

    for line in printed_commands(command("versions", "v.vol").stdout):
        command(*shlex.split(line)[1:])

    assert [Path(each).read_bytes() for each in ("a/day.csv", "day.other.csv")] == [TABLE, b"rotten"]
