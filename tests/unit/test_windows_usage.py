"""Commands and examples as a user of Windows types them."""

import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

import volgraph
from tests.support.docs import code_blocks
from volgraph import spec_checks
from volgraph.cli import cp, files
from volgraph.cli.main import main
from volgraph.translators import Memory
from volgraph.translators.storage.memory import MemoryStore


@pytest.fixture
def spec(tmp_path, monkeypatch):
    """Provide `m.vol`, a memory volume that keeps its files between commands."""
    monkeypatch.chdir(tmp_path)
    Path("m.vol").write_text("volume m\n type storage/memory\nend-volume\n")
    store, init = MemoryStore(), Memory.__init__
    monkeypatch.setattr(Memory, "__init__", lambda *args, **options: init(*args, **options, store=store))


@pytest.fixture(params=[True, False])
def is_windows(request, monkeypatch, spec):
    for module in (cp, files):
        monkeypatch.setattr(module, "host", SimpleNamespace(IS_WINDOWS=request.param))
    return request.param


def test_cp_expands_wildcards_only_on_windows(is_windows):
    Path("d[1]").mkdir()
    for name in ("a.csv", ".b.csv", "c.txt", "other.txt"):
        Path("d[1]", name).touch()

    assert main(["cp", str(Path("d[1]/*.csv")), "d[1]/?.txt", "m.vol:/"]) == (0 if is_windows else 1)
    assert main(["cp", "*.none", "m.vol:/"]) == 1
    with volgraph.open_sync("m.vol") as volume:
        assert sorted(volume.listdir("/")) == ([".b.csv", "a.csv", "c.txt"] if is_windows else [])


@pytest.mark.parametrize("command", ["cp m.vol", "mv m.vol:/f", "mkdir -p"])
def test_new_name_with_backslash_gets_a_warning_on_windows(is_windows, command, capsys):
    for is_new in (True, False):
        assert main(["cp", "m.vol", "m.vol:/f"]) == main([*command.split(), "m.vol:/up\\new"]) == 0
        assert ("a backslash is part of the name" in capsys.readouterr().err) == (is_windows and is_new)


def test_check_warns_once_of_a_key_that_replicas_share(monkeypatch):
    keys = [SimpleNamespace(path=__file__)]
    monkeypatch.setattr(spec_checks, "secrets_of", lambda top: {"a": keys, "b": keys})
    monkeypatch.setattr(spec_checks, "privacy_warning", lambda path: "exposed")

    assert list(spec_checks._exposed_secrets(Memory("m"))) == ["volume a: exposed"]


def test_sqlite_brick_example_prints_documented_output(tmp_path, monkeypatch, capsys):
    brick, program, output, _ = (text for _, text in code_blocks("docs/guide/storage-backends.md"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "sqlite_brick", ModuleType("sqlite_brick"))
    exec(brick, vars(sys.modules["sqlite_brick"]))
    exec(program, {})

    assert capsys.readouterr().out == output
