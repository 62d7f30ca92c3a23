"""features/trash below a real mount, with `volgraph trash` in another process."""

import subprocess

from tests.support.commands import command_process
from tests.support.gluster.mounts import MIRROR, mounted
from tests.support.gluster.volfiles import volume


def test_what_a_shell_destroys_is_restored_while_the_volume_is_mounted(tmp_path):
    names = ("removed", "replaced", "rewritten", "truncated", "patched", "tree/file")
    script = f"""
        mkdir -p d/tree && cd d
        for name in {" ".join(names)}; do echo old > $name; done
        mv removed moved && mv moved removed && ls -l
        rm -r removed tree
        sed -i s/old/new/ replaced
        echo new > rewritten
        truncate -s 1 truncated
        echo new | dd of=patched conv=notrunc
    """
    with mounted(tmp_path, "--cache", "0", spec=MIRROR + volume("trash", "features/trash", {}, "mirror")) as mount:
        subprocess.run(["sh", "-ec", script], cwd=mount.path, check=True, capture_output=True)
        done = command_process("trash", "restore", str(tmp_path / "mirror.vol"), "--as-of", "1h")

        assert done.returncode == 0, done.stderr
        files = {
            str(each.relative_to(mount.path)): each.read_text() for each in mount.path.rglob("*") if each.is_file()
        }
        assert files == {f"d/{name}": "old\n" for name in names}
