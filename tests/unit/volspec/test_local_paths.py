"""Local paths in and around specs, with the drives, shares and backslashes of Windows."""

import os
from pathlib import Path

import pytest

from volgraph.graph import host, link
from volgraph.translators import Posix
from volgraph.volspec import SpecError, load, parse
from volgraph.volspec.reading import in_cluster, partition_spec

on_windows = pytest.mark.skipif(not host.IS_WINDOWS, reason="only Windows has drives")


def volfile(word):
    return f"volume a\n type storage/posix\n option directory {word}\nend-volume\n"


def directory_in(spec):
    return link(spec).top.directory


@on_windows
@pytest.mark.parametrize("spec", ["C:/d/a.vol", r"C:\d\a.vol", r"\\nas\share\a.vol", "//?/C:/a.vol", "C:a.vol"])
def test_drive_does_not_end_the_spec(spec):
    assert partition_spec(f"{spec}:/d:/f") == (spec, ":/", "d:/f")
    assert partition_spec(spec) == (spec, "", "")
    assert in_cluster(spec) == ""


@pytest.mark.skipif(host.IS_WINDOWS, reason="it is a drive")
def test_spec_may_have_a_name_of_one_letter():
    assert partition_spec("c:/d:/f") == ("c", ":/", "d:/f")


@on_windows
@pytest.mark.parametrize("path", ["C:/new/a", r"C:\new dir\a", r"\\nas\share\a", "//nas/share/a"])
@pytest.mark.parametrize("name", ["a.vol", "a.yaml"])
def test_windows_path_survives_parameter_and_saving(tmp_path, path, name):
    parse(volfile("${dir}"), params={"dir": path}).save(tmp_path / name)

    assert directory_in(load(tmp_path / name)) == path
    assert os.listdir(tmp_path) == [name]


@on_windows
@pytest.mark.parametrize("word", [r"C:\new\a", r"\\nas\share\a", "C:\\dir\\", r"C:\${name}\a"])
def test_unquoted_full_path_keeps_its_backslashes(word):
    spec = parse(volfile(word).replace("\n", "\r\n"), params={"name": "x"})

    assert directory_in(spec) == word.replace("${name}", "x")


@on_windows
@pytest.mark.parametrize("word", [r'"C:\dir\a"', r'"\\nas\share\a"'])
def test_quoted_path_with_single_backslashes_is_refused_with_a_hint(tmp_path, word):
    (tmp_path / "a.vol").write_text(volfile(word))

    with pytest.raises(SpecError, match="C:/dir/file"):
        directory_in(load(tmp_path / "a.vol"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("name", ["a.vol", "a.yaml"])
def test_server_path_is_kept_in_a_file_saved_on_windows(tmp_path, encoding, name):
    spec = parse(volfile("/srv/é"))
    (tmp_path / name).write_text(spec.to_vol() if name == "a.vol" else spec.to_yaml(), encoding, newline="\r\n")

    assert directory_in(load(tmp_path / name)) == "/srv/é"


def test_server_path_is_kept_from_a_path_object():
    assert Posix("a", directory=Path("/srv/a")).directory == "/srv/a"
    assert directory_in(parse(volfile("${top}/a"), params={"top": Path("/srv")})) == "/srv/a"


@pytest.mark.parametrize("sep", sorted({"/", os.sep}))
def test_relative_path_starts_at_the_spec_or_at_home(tmp_path, sep):
    (tmp_path / "a.vol").write_text(volfile("${dir}"))

    def resolved(*names):
        return Path(directory_in(load(tmp_path / "a.vol", {"dir": sep.join(names)})))

    assert resolved("d", "a") == tmp_path / "d" / "a"
    assert resolved("..", "a") == tmp_path.parent / "a"
    assert resolved("~", "a") == Path.home() / "a"
    with pytest.raises(SpecError):
        resolved("d", "..", "a")


def test_directory_or_volume_path_is_not_a_spec(tmp_path):
    (tmp_path / "a.vol").touch()

    with pytest.raises(IsADirectoryError):
        load(tmp_path)
    with pytest.raises(FileNotFoundError, match=r"a\.vol meant"):
        load(f"{tmp_path / 'a.vol'}:/file")
