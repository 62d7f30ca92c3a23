"""The state of a real ext4 after a power loss is one that `check_crash_safety(disk="ext4")` models.

The disk image is copied after each call, so the copy lacks whatever the kernel has not written yet. Each copy is
mounted and compared with the states that the model allows.
"""

import os
import random
import shutil
import subprocess
from contextlib import contextmanager

import pytest

from tests.support.gluster.disk_images import mounted
from tests.support.kit import recipes
from volgraph.testing.crash.images import contents_of_directory, contents_of_image, differences
from volgraph.testing.crash.interception import Watch, patched_globally
from volgraph.testing.crash.model import ROOT, Ext4Log, Image, InitialState, losses

pytestmark = pytest.mark.usefixtures("on_tmpfs")


class SnapshottingWatch(Watch):
    """Really syncs, and copies the image of the disk after each call."""

    image = None
    synced = None

    def _sync(self, call, fd):
        self.synced = fd if isinstance(fd, int) else fd.fileno()
        super()._sync(call, fd)

    @contextmanager
    def _change(self, *args, **kwargs):
        with super()._change(*args, **kwargs):
            yield
        if self.synced is not None:
            self._real["fsync"](self.synced)
            self.synced = None
        subprocess.run(["cp", "--sparse=always", self.image, f"{self.image}.{self.log.calls}"], check=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")
@pytest.mark.skipif(not shutil.which("mkfs.ext4"), reason="needs mkfs.ext4")
@pytest.mark.parametrize("recipe", recipes.RECIPES)
def test_real_ext4_crash_states_are_allowed_by_model(recipe, tmp_path):
    watch, disk = SnapshottingWatch(), tmp_path / "disk"
    disk.mkdir()
    watch.image = tmp_path / "image"
    watch.image.touch()
    os.truncate(watch.image, 16 << 20)
    subprocess.run(["mkfs.ext4", "-q", watch.image], check=True)
    with mounted(watch.image, disk):
        directory = disk / "folder"
        directory.mkdir()
        subprocess.run(["sync", "-f", disk], check=True)
        st = os.stat(directory)
        log = Ext4Log(Image({ROOT: InitialState(st.st_mode)}))
        with patched_globally(watch.replacements()), watch.following(str(directory), log, {st.st_ino: ROOT}):
            list(recipes.saving(recipes.RECIPES[recipe])(directory))
    for calls in range(1, log.calls + 1):
        with mounted(f"{watch.image}.{calls}", disk):
            kept = contents_of_directory(str(directory))
        legal = (contents_of_image(loss.image(log)) for loss in losses(log, [calls], random.Random(0)))
        assert any(not differences(state, kept) for state in legal), f"after {watch.calls[calls - 1].text}: {kept}"
