"""The usual ways to replace a file. docs/reference/crash-testing.md has them as a table."""

import os
import shutil
import tempfile

from tests.support.kit.applications import fsync


def write(path, text, sync=False):
    with open(path, "w") as file:
        file.write(text)
        if sync:
            file.flush()
            os.fsync(file.fileno())


def in_place(path, text):
    write(path, text)


def in_place_and_fsync(path, text):
    write(path, text, sync=True)


def rename(path, text):
    write(f"{path}.new", text)
    os.replace(f"{path}.new", path)


def rename_and_fsync_the_directory(path, text):
    rename(path, text)
    fsync(path.parent)


def rename_and_fsync_the_file(path, text):
    rename(path, text)
    fsync(path)


def fsync_and_rename(path, text):
    write(f"{path}.new", text, sync=True)
    os.replace(f"{path}.new", path)


def fsync_rename_and_fsync_the_directory(path, text):
    fsync_and_rename(path, text)
    fsync(path.parent)


def remove_the_old_file_first(path, text):
    write(f"{path}.new", text, sync=True)
    os.remove(path)
    os.rename(f"{path}.new", path)
    fsync(path.parent)


def move_from_another_disk(path, text):
    with tempfile.NamedTemporaryFile("w", delete=False) as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    shutil.move(file.name, path)


RECIPES = {
    "overwrite in place": in_place,
    "overwrite in place; fsync": in_place_and_fsync,
    "write a new file; rename": rename,
    "write a new file; rename; fsync the directory": rename_and_fsync_the_directory,
    "write a new file; rename; fsync the file": rename_and_fsync_the_file,
    "write a new file; fsync; rename": fsync_and_rename,
    "**write a new file; fsync; rename; fsync the directory**": fsync_rename_and_fsync_the_directory,
    "write a new file; fsync; remove the old one; rename; fsync the directory": remove_the_old_file_first,
    "write a new file in `/tmp`; fsync; `shutil.move`": move_from_another_disk,
}


def saving(recipe):
    """Return a `work` function that stores an old version durably, and then saves a new one with `recipe`."""

    def work(directory):
        fsync_rename_and_fsync_the_directory(directory / "settings", "old")
        yield "old"
        recipe(directory / "settings", "the new version")
        yield "the new version"

    return work


def check_atomic(directory, promised):
    if promised:
        assert (directory / "settings").read_text() in ("old", "the new version")


def check_durable(directory, promised):
    if len(promised) == 2:
        assert (directory / "settings").read_text() == "the new version"
