"""Relative paths in a spec are resolved against the directory of its file."""

import os
from pathlib import Path

import pytest

import volgraph
from tests.support.other_systems import IS_WINE
from volgraph import SpecError
from volgraph.graph import host
from volgraph.translators import Posix

TEXT = "volume a\n  type storage/posix\n  option directory {directory}\nend-volume\n"


def directory_of(path: Path | str, **how: dict[str, str]) -> str:
    (brick,) = volgraph.link(volgraph.load(path, **how)).find(Posix)
    return brick.directory


@pytest.fixture
def spec_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The spec's directory. The working directory is another one, which has a brick of the same name."""
    (tmp_path / "elsewhere" / "data").mkdir(parents=True)
    (tmp_path / "specs").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    monkeypatch.setenv("USERPROFILE" if host.IS_WINDOWS else "HOME", "/home/ann")
    return tmp_path / "specs"


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("data", "{specs}/data"),
        ("./data", "{specs}/data"),
        ("../data", "{above}/data"),
        ("..", "{above}"),
        ("../../specs/./data/", "{above}/../specs/data"),
        (".", "{specs}"),
        ("~/data", "/home/ann/data"),
        ("./~/data", "{specs}/~/data"),
        ("/srv/data", "/srv/data"),
    ],
)
def test_brick_path_is_resolved_against_spec_directory(written: str, meant: str, spec_dir: Path) -> None:
    (spec_dir / "a.vol").write_text(TEXT.format(directory=written))

    wanted = meant if meant.startswith("/") else os.path.normpath(meant.format(specs=spec_dir, above=spec_dir.parent))
    assert directory_of(spec_dir / "a.vol") == directory_of("../specs/a.vol") == wanted


@pytest.mark.skipif(IS_WINE, reason="NOT RUN: Wine creates no symlinks")
def test_symlinked_spec_resolves_paths_from_real_location(spec_dir: Path) -> None:
    (spec_dir / "a.vol").write_text(TEXT.format(directory="data"))
    os.symlink(spec_dir / "a.vol", "link.vol")

    assert directory_of("link.vol") == str(spec_dir / "data")


def test_relative_parameter_is_resolved_against_spec_directory(spec_dir: Path) -> None:
    (spec_dir / "a.vol").write_text(TEXT.format(directory="${dir}/data"))

    assert directory_of(spec_dir / "a.vol", params={"dir": "disks"}) == str(spec_dir / "disks/data")


def test_dotdot_inside_path_is_rejected(spec_dir: Path) -> None:
    """After a symlink, `..` does not lead to the lexical parent."""
    (spec_dir / "a.vol").write_text(TEXT.format(directory="link/../data"))

    with pytest.raises(SpecError, match=r"a.vol:3:20: option 'directory': 'link/../data' is not an absolute path"):
        directory_of(spec_dir / "a.vol")


@pytest.mark.parametrize("written", ["data", "../data", "~nobody-has-this-name/data", '""', "/srv/../data"])
def test_spec_from_string_requires_absolute_paths(written: str, spec_dir: Path) -> None:
    with pytest.raises(SpecError, match=r"is not an absolute path without '..'") as caught:
        volgraph.link(volgraph.parse(TEXT.format(directory=written)))
    assert "use an absolute path" in str(caught.value)


def test_syntax_error_adds_no_spurious_relative_path_error(spec_dir: Path) -> None:
    (spec_dir / "a.vol").write_text(TEXT.format(directory="data") + "oops\n")
    with pytest.raises(SpecError) as caught:
        volgraph.open_sync(spec_dir / "a.vol").__enter__()

    assert [problem.position.line for problem in caught.value.problems if problem.position] == [5]
