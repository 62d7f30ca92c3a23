"""`volgraph trash`, and the examples of docs/guide/trash.md."""

import json
import os
import re
import shlex
from datetime import UTC, datetime, timedelta

import pytest

import volgraph
from tests.support.commands import command
from tests.support.docs import code_blocks, section
from tests.support.mirror_kinds import on_recommended
from tests.support.quick_reader import QuickReader

BLOCKS = dict(code_blocks("docs/guide/trash.md"))


@pytest.fixture
def notes(tmp_path, monkeypatch, mirror_kind):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "notes.vol").write_text(mirror_kind.disk_volfile() + BLOCKS["vol"])
    mirror_kind.make_directories(tmp_path)


def trash(*words):
    return command("trash", *words)


def paths(*words):
    return [item["path"] for item in json.loads(trash(*words, "--format", "json").stdout)]


def test_trash_guide_examples_print_documented_output(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    QuickReader(tmp_path).follow(section("guide/trash.md"))

    exec(BLOCKS["python"], {})
    assert paths("list", "notes.vol") == []


@on_recommended
def test_trash_items_are_selected_by_path_and_time(notes, tmp_path):
    with volgraph.open_sync("notes.vol") as vol:
        vol.mkdir("/my notes")
        for path in ("/my notes/a", "/my notes/b", "/c"):
            vol.write_text(path, "old")
        vol.rmtree("/my notes")
        vol.write_text("/c", "new")

    assert paths("list", "notes.vol:/my notes/") == ["/my notes", "/my notes/a", "/my notes/b"]
    assert paths("empty", "notes.vol", "--older-than", "7d") == []
    assert paths("empty", "notes.vol", "my notes/b") == ["/my notes/b"]
    assert paths("restore", "notes.vol", "/my notes/a", "--to", "/rescued") == ["/my notes/a"]
    assert paths("restore", "notes.vol", "/") == ["/my notes"]
    assert trash("restore", "notes.vol", "/").returncode == 1
    assert paths("restore", "notes.vol", "--as-of", "2h") == ["/c"]
    assert paths("list", "notes.vol", "--as-of", "2001-01-01 00:00") == ["/c"]
    assert [(tmp_path / "b" / path).read_text() for path in ("c", "rescued/a")] == ["old", "old"]


@pytest.mark.parametrize(
    ("words", "status"),
    [
        ("restore notes.vol", 2),
        ("restore notes.vol /never", 1),
        ("restore notes.vol:/a /b", 2),
        ("empty notes.vol ''", 2),
        ("empty notes.vol --as-of 2h", 2),
        ("list notes.vol --as-of soon", 2),
        ("list notes.vol --as-of 9999-01-01", 2),
        ("list notes.vol --as-of 25:00", 2),
        ("empty notes.vol --older-than old", 2),
        ("list notes.vol --top mirror", 1),
        ("list notes.vol --user no-such-user", 2),
        ("empty notes.vol --user 0", 2),
        ("shake notes.vol", 2),
    ],
)
def test_invalid_trash_arguments_print_an_error(notes, words, status):
    done = trash(*shlex.split(words))

    assert (done.returncode, done.stdout) == (status, "")
    assert done.stderr.startswith("volgraph")


@on_recommended
def test_restore_counts_skipped_items_and_fails_for_lost_link(notes):
    with volgraph.open_sync("notes.vol") as vol:
        old = f"/.trashcan/{os.geteuid()}/{datetime.now(UTC) - timedelta(1):%Y-%m-%dT%H.%M.%S.%fZ}-00000000/p"
        vol.makedirs(f"{old}/old")
        vol.setxattr(f"{old}/old", "user.volgraph.removed", b"700 0 0")
        vol.mkdir("/p")
        vol.write_text("/film", "film")
        vol.link("/film", "/p/link")
        vol.rmtree("/p")
        vol.unlink("/film")
        vol.empty_trash("/film")

    assert paths("list", "notes.vol", "--user", str(os.geteuid())) == ["/p/old", "/p", "/p/link"]
    done = trash("restore", "notes.vol", "/p")
    assert done.returncode == 1
    assert "/p/link" in done.stderr
    assert "1 item" in done.stderr


@on_recommended
@pytest.mark.parametrize("mode", [0o700, 0o755])
def test_hint_for_a_recreated_path_keeps_both_files(notes, tmp_path, mode):
    with volgraph.open_sync("notes.vol") as vol:
        vol.mkdir("/p", 0o700)
        vol.write_text("/p/app.db", "real")
        vol.write_text("/p/other", "other")
        vol.rmtree("/p")
        vol.mkdir("/p", mode)
        vol.write_text("/p/app.db", "new")

    assert "/p/app.db" in trash("restore", "notes.vol", "/").stderr
    done = trash("restore", "notes.vol", "/p")
    assert done.returncode == 1
    assert "/p/app.db" in done.stderr
    assert trash("restore", "notes.vol", "/p", *re.search("--to .*", done.stderr)[0].split()).returncode == 0
    assert [(tmp_path / "a" / each / "app.db").read_text() for each in ("p", "p.restored/p")] == ["new", "real"]


def test_hint_names_the_backup_file_of_an_editor(notes):
    with volgraph.open_sync("notes.vol") as vol:
        vol.write_text("/n.txt~", "old")
        vol.unlink("/n.txt~")

    hint = trash("restore", "notes.vol", "/n.txt").stderr.partition("run: volgraph trash")[2]
    assert paths(*shlex.split(hint)) == ["/n.txt~"]


def test_check_and_open_refuse_keep_without_a_unit(notes, tmp_path):
    spec = tmp_path / "notes.vol"
    spec.write_text(spec.read_text().replace("keep 14d", "keep 14"))

    checked = command("check", "notes.vol")
    with pytest.raises(volgraph.SpecError), volgraph.open_sync("notes.vol"):
        pass

    assert checked.returncode != 0
    assert "14d" in checked.stderr


@pytest.mark.parametrize("operands", [("notes.vol", "/p/.."), ("notes.vol:/p/..",), ("notes.vol", ".")])
def test_empty_refuses_dots(notes, operands):
    with volgraph.open_sync("notes.vol") as vol:
        vol.write_text("/thesis", "text")
        vol.unlink("/thesis")

    assert trash("empty", *operands).returncode == 1
    assert "/thesis" in paths("list", "notes.vol")
