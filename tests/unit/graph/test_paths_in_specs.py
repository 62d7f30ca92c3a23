"""Relative paths in a spec begin in the folder of its file."""

import os
from pathlib import Path

import pytest

import volgraph
from volgraph import SpecError
from volgraph.translators import Posix

TEXT = "volume a\n  type storage/posix\n  option directory {directory}\nend-volume\n"


def directory_of(path: Path | str, **how: dict[str, str]) -> str:
    (brick,) = volgraph.link(volgraph.load(path, **how)).find(Posix)
    return brick.directory


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of the spec. The program runs in another one, which has a brick of the same name."""
    (tmp_path / "elsewhere" / "data").mkdir(parents=True)
    (tmp_path / "specs").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    monkeypatch.setenv("HOME", "/home/ann")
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
def test_where_a_path_leads(written: str, meant: str, folder: Path) -> None:
    (folder / "a.vol").write_text(TEXT.format(directory=written))

    wanted = os.path.normpath(meant.format(specs=folder, above=folder.parent))
    assert directory_of(folder / "a.vol") == directory_of("../specs/a.vol") == wanted


def test_a_spec_means_the_same_by_each_of_its_names(folder: Path) -> None:
    (folder / "a.vol").write_text(TEXT.format(directory="data"))
    os.symlink(folder / "a.vol", "link.vol")

    assert directory_of("link.vol") == f"{folder}/data"


def test_a_parameter_may_be_relative_too(folder: Path) -> None:
    (folder / "a.vol").write_text(TEXT.format(directory="${dir}/data"))

    assert directory_of(folder / "a.vol", params={"dir": "disks"}) == f"{folder}/disks/data"


def test_a_path_may_not_go_up_again(folder: Path) -> None:
    """Behind a symlink `..` leads elsewhere than it seems to."""
    (folder / "a.vol").write_text(TEXT.format(directory="link/../data"))

    with pytest.raises(SpecError, match=r"a.vol:3:20: option 'directory': 'link/../data' is not an absolute path"):
        directory_of(folder / "a.vol")


@pytest.mark.parametrize("written", ["data", "../data", "~nobody-has-this-name/data", '""', "/srv/../data"])
def test_a_text_without_a_file_has_no_folder(written: str, folder: Path) -> None:
    with pytest.raises(SpecError, match=r"is not an absolute path without '..'") as caught:
        volgraph.link(volgraph.parse(TEXT.format(directory=written)))
    assert "use an absolute path" in str(caught.value)


def test_other_mistakes_of_the_spec_are_told_with_no_word_of_the_path(folder: Path) -> None:
    (folder / "a.vol").write_text(TEXT.format(directory="data") + "oops\n")
    with pytest.raises(SpecError) as caught:
        volgraph.open_sync(folder / "a.vol").__enter__()

    assert [problem.position.line for problem in caught.value.problems if problem.position] == [5]
