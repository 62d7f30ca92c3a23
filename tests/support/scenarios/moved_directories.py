"""A mirror in use while a directory is moved out of band on one brick."""

import volgraph
from tests.support.rules import blame_mirror
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Posix

BEFORE = {"f": b"first", "s/g": b"second", "s/same": b"same"}
AFTER = {"f": b"FIRST", "s/g": b"SECOND!", "s/same": b"same", "s/new": b"new"}


def opened(disks, mode, **options):
    bricks = [Posix(disk.name, directory=str(disk), metadata=mode) for disk in disks]
    return volgraph.open_sync(
        blame_mirror("mirror", bricks, self_heal_daemon=False, **options) if bricks[1:] else bricks[0]
    )


def in_use(stack, disks, mode, is_running, out_of_band):
    vol = stack.enter_context(opened(disks, mode))
    vol.makedirs("/up/p/s")
    for name, data in BEFORE.items():
        vol.write_bytes(f"/up/p/{name}", data)
        vol.read_bytes(f"/up/p/{name}")
    vol.fsync("/up/p")  # otherwise the directories stay dirty for a second
    vol.fsync("/up/p/s")
    if not is_running:
        stack.close()
    out_of_band()
    return vol if is_running else stack.enter_context(opened(disks, mode))


def change(vol):
    for name, data in AFTER.items():
        if data != BEFORE.get(name):
            write_in_place(vol, f"/up/p/{name}", data)
