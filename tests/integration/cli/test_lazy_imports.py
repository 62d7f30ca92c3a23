"""A short command imports what it needs and nothing else: imports are most of its time."""

import subprocess
import sys
from pathlib import Path

import pytest

import volgraph
from tests.support.gluster.volfiles import volume
from tests.support.mirrors import mirror_volfile

LS = """
import sys
from volgraph.cli import startup
from volgraph.cli.main import main
startup.SHORT_SECONDS = 1000  # also on a busy machine, this is a short command
status = main(["ls", "m.vol:/"])
print(status, *sorted(sys.modules))
"""
NOT_NEEDED = [
    *("yaml", "importlib.metadata", "email", "trio", "rich", "hypothesis", "pytest"),
    *("volgraph.testing", "volgraph.cli.demo.mirror", "volgraph.copy.copy", "volgraph.volspec.yaml_form"),
    *("volgraph.translators.protocol", "volgraph.translators.debug", "volgraph.translators.features"),
    *("volgraph.translators.storage.memory", "volgraph.translators.cluster.unify", "volgraph.cli.heal"),
    *(
        "volgraph.graph.net.trio",
        "volgraph.sync.volume",
        "volgraph.admin",
        "volgraph.graph.status.tree",
        "volgraph.graph.status.probe",
    ),
    *("volgraph.translators.cluster.afr.strict", "volgraph.translators.cluster.afr.blame.reconcile.entry"),
    *("difflib", "json", "uuid", "tempfile"),
]


def python(program: str, directory: Path) -> list[str]:
    done = subprocess.run([sys.executable, "-c", program], cwd=directory, capture_output=True, text=True, check=True)
    return done.stdout.split()


@pytest.fixture(scope="module")
def loaded(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    directory = tmp_path_factory.mktemp("mirror")
    (directory / "m.vol").write_text(mirror_volfile(directory / "a", directory / "b"))
    for name in "ab":
        (directory / name).mkdir()
    with volgraph.open_sync(directory / "m.vol") as vol:
        vol.write_bytes("/f", b"")  # an empty root makes ls look for an empty replica
    listed, status, *modules = python(LS, directory)
    assert (listed, status) == ("f", "0")
    return set(modules)


def test_ls_of_a_mirror_loads_the_mirror_and_its_bricks(loaded: set[str]) -> None:
    assert {"volgraph.translators.cluster.afr.afr", "volgraph.translators.storage.posix.posix"} <= loaded


@pytest.mark.parametrize("name", NOT_NEEDED)
def test_ls_does_not_import_unneeded_module(name: str, loaded: set[str]) -> None:
    assert [module for module in loaded if module == name or module.startswith(f"{name}.")] == []


def test_ls_of_a_strict_mirror_does_not_import_the_blame_rules(tmp_path: Path) -> None:
    bricks = "".join(volume(name, "storage/posix", {"directory": name}) for name in "abc")
    (tmp_path / "m.vol").write_text(bricks + volume("mirror", "cluster/afr", {}, *"abc"))
    for name in "abc":
        (tmp_path / name).mkdir()
    with volgraph.open_sync(tmp_path / "m.vol") as vol:
        vol.write_bytes("/f", b"")
    modules = python(LS, tmp_path)

    assert "volgraph.translators.cluster.afr.strict" in modules
    assert "volgraph.translators.cluster.afr.blame" not in modules


def test_importing_volgraph_loads_no_graph(tmp_path: Path) -> None:
    modules = python("import sys, volgraph; print(*sorted(sys.modules))", tmp_path)

    assert [name for name in modules if name.split(".")[0] in ("volgraph", "attr", "anyio", "asyncio")] == ["volgraph"]


def test_yaml_parser_is_imported_on_demand(tmp_path: Path) -> None:
    text = "volumes: {m: {type: storage/memory}}"
    program = f"import volgraph; print(volgraph.parse({text!r}, format='yaml').top)"

    assert python(program, tmp_path) == ["m"]
