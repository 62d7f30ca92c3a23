"""A directory of which only a part can be read, as on a dying disk: people see that part, and are told the error."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

import volgraph
from volgraph import Translator, command
from volgraph.translators import Posix


class Dying(Translator):
    """A listing ends with an error after its first entries."""

    async def readdirp(self, call, fd, size, offset):
        reply = await self.child.readdirp(call, fd, size, offset)
        if offset or (reply.end and not reply.entries):
            raise OSError(errno.EIO, "the disk")
        reply.end = False
        return reply


SPEC = """volume brick
  type storage/posix
  option directory {folder}/a
end-volume
volume dying
  type features/dying
  subvolumes brick
end-volume
"""
PLUGIN = ("--plugin", f"{__name__}:Dying")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "a" / "sub").mkdir(parents=True)
    for name in ("x", "y", "sub/z"):
        (tmp_path / "a" / name).write_text(name)
    (tmp_path / "dying.vol").write_text(SPEC.format(folder=tmp_path))
    return tmp_path


def test_scandir_gives_what_it_has_before_the_error(folder: Path) -> None:
    found = []
    with volgraph.open_sync(Dying("dying", [Posix("a", directory=str(folder / "a"))])) as vol:
        with pytest.raises(OSError) as caught:
            for entry in vol.scandir("/"):
                found.append(entry.name)
        with pytest.raises(OSError):
            vol.listdir("/")

    assert (sorted(found), caught.value.errno, caught.value.filename) == (["sub", "x", "y"], errno.EIO, "/")


def test_ls_and_tree_print_what_they_have(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["ls", *PLUGIN, f"{folder}/dying.vol:/"]) == 1
    out, err = capsys.readouterr()
    assert out == "sub\nx\ny\n"
    assert "the disk" in err

    assert command.main(["tree", *PLUGIN, f"{folder}/dying.vol:/"]) == 1
    assert "z" in capsys.readouterr().out


def test_cp_saves_what_can_be_read(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["cp", "-r", *PLUGIN, f"{folder}/dying.vol:/", str(folder / "saved")]) == 1
    assert "the disk" in capsys.readouterr().err
    for name in ("x", "y", "sub/z"):
        assert (folder / "saved" / name).read_text() == name
