"""If a listing fails partway, as on a failing disk, the user gets the readable entries and the error."""

import errno
from pathlib import Path

import pytest

import volgraph
from volgraph import Translator
from volgraph.cli.main import main
from volgraph.translators import Posix


class FailsMidListing(Translator):
    """A listing ends with an error after its first entries."""

    async def readdirp(self, call, fd, size, offset):
        reply = await self.child.readdirp(call, fd, size, offset)
        if offset or (reply.end and not reply.entries):
            raise OSError(errno.EIO, "the disk")
        reply.end = False
        return reply


SPEC = """volume brick
  type storage/posix
  option directory {directory}/a
end-volume
volume dying
  type features/fails-mid-listing
  subvolumes brick
end-volume
"""
PLUGIN = ("--plugin", f"{__name__}:FailsMidListing")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "a" / "sub").mkdir(parents=True)
    for name in ("x", "y", "sub/z"):
        (tmp_path / "a" / name).write_text(name)
    (tmp_path / "dying.vol").write_text(SPEC.format(directory=tmp_path))
    return tmp_path


def test_scandir_yields_readable_entries_before_error(directory: Path) -> None:
    found = []
    with volgraph.open_sync(FailsMidListing("dying", [Posix("a", directory=str(directory / "a"))])) as vol:
        with pytest.raises(OSError) as caught:
            for entry in vol.scandir("/"):
                found.append(entry.name)
        with pytest.raises(OSError):
            vol.listdir("/")

    assert (sorted(found), caught.value.errno, caught.value.filename) == (["sub", "x", "y"], errno.EIO, "/")


@pytest.mark.linux
def test_ls_and_tree_print_partial_listing_and_fail(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["ls", *PLUGIN, f"{directory}/dying.vol:/"]) == 1
    out, err = capsys.readouterr()
    assert out == "sub\nx\ny\n"
    assert "the disk" in err

    assert main(["tree", *PLUGIN, f"{directory}/dying.vol:/"]) == 1
    assert "z" in capsys.readouterr().out


@pytest.mark.linux
def test_cp_copies_readable_entries_of_failing_directory(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cp", "-r", *PLUGIN, f"{directory}/dying.vol:/", str(directory / "saved")]) == 1
    assert "the disk" in capsys.readouterr().err
    for name in ("x", "y", "sub/z"):
        assert (directory / "saved" / name).read_text() == name
