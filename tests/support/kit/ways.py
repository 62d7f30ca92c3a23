"""Common patterns of writing files in Python. Each is a function that takes an empty directory.

The `INTERCEPTED` patterns use Python's file functions, and the `BYPASSING` patterns do not.
"""

import asyncio
import csv
import dbm.dumb
import gzip
import io
import json
import logging
import mmap
import os
import pickle
import shutil
import sqlite3
import subprocess
import tarfile
import tempfile
import threading
import zipfile
from os import replace as aliased_replace
from pathlib import Path


def text(folder):
    with open(folder / "a", "w", encoding="utf-8") as file:
        file.write("né\n")
        file.flush()
        print("two", file=file)


def binary(folder):
    with open(folder / "a", "wb") as file:
        file.write(bytes(100_000))
        file.write(b"end")


def unbuffered(folder):
    with open(folder / "a", "wb", buffering=0) as file:
        file.write(b"abcdef")
        file.seek(1)
        file.write(b"B")
        file.truncate()


def line_by_line(folder):
    with open(folder / "a", "w", buffering=1) as file:
        file.write("one\n")
        file.write("two\n")


def read_and_write(folder):
    (folder / "a").write_text("0123456789")
    with open(folder / "a", "r+b") as file:
        file.seek(3)
        file.write(b"xx")
        file.seek(0)
        assert file.read(6) == b"012xx5"
        file.truncate(7)
    with open(folder / "a", "a+") as file:
        file.write("end")
        file.seek(0)
        assert file.read() == "012xx56end"
    with open(folder / "a", "w") as file:
        file.write("new")


def paths(folder):
    (folder / "d" / "e").mkdir(parents=True)
    (folder / "d" / "e").mkdir(parents=True, exist_ok=True)
    (folder / "d" / "x").write_bytes(b"1")
    (folder / "d" / "x").rename(folder / "d" / "e" / "y")
    (folder / "d" / "e" / "y").chmod(0o600)
    (folder / "t").touch()
    (folder / "t").touch()
    (folder / "t").unlink()


def links(folder):
    (folder / "d").mkdir()
    (folder / "symlink").symlink_to("d")
    (folder / "symlink" / "a").write_text("1")
    (folder / "same").hardlink_to(folder / "d" / "a")
    (folder / "same").write_text("2")
    (folder / "ahead").symlink_to("not yet there")
    (folder / "ahead").write_text("3")
    os.mkfifo(folder / "fifo")


def temporary_files(folder):
    with tempfile.NamedTemporaryFile(dir=folder) as file:
        file.write(b"gone")
    with tempfile.NamedTemporaryFile("w", dir=folder, delete=False) as kept:
        kept.write("kept")
    os.replace(kept.name, folder / "a")
    fd, _ = tempfile.mkstemp(dir=folder)
    os.write(fd, b"1")
    os.close(fd)
    with tempfile.TemporaryDirectory(dir=folder) as inner:
        Path(inner, "a").write_text("1")
    with tempfile.TemporaryFile(dir=folder) as nameless:
        nameless.write(b"1")


def copies(folder):
    (folder / "a").write_text("text" * 1000)
    (folder / "a").chmod(0o640)
    shutil.copyfile(folder / "a", folder / "b")
    shutil.copy2(folder / "a", folder / "c")
    (folder / "d").mkdir()
    shutil.move(folder / "b", folder / "d")
    shutil.copytree(folder / "d", folder / "e")
    shutil.rmtree(folder / "d")
    with tempfile.NamedTemporaryFile("w", delete=False) as outside:
        outside.write("from outside")
    shutil.move(outside.name, folder / "f")


def copies_in_the_kernel(folder):
    (folder / "a").write_bytes(b"12345")
    with open(folder / "a", "rb") as source, open(folder / "b", "wb") as target:
        if hasattr(os, "copy_file_range"):  # not in every build of Python
            os.copy_file_range(source.fileno(), target.fileno(), 3)
        os.sendfile(target.fileno(), source.fileno(), 1, 3)


def descriptors(folder):
    dir_fd = os.open(folder, os.O_RDONLY)
    fd = os.open("a", os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o644, dir_fd=dir_fd)
    os.write(fd, b"abc")
    os.pwrite(fd, b"d", 0)  # also appends
    os.writev(fd, [b"e", b"f"])
    os.ftruncate(fd, 4)
    os.fdatasync(fd)
    os.close(fd)
    os.mkdir("d", dir_fd=dir_fd)
    os.rename("a", "d/b", src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    os.link("d/b", "c", src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    os.unlink("c", dir_fd=dir_fd)
    os.fsync(dir_fd)
    os.close(dir_fd)
    os.truncate(folder / "d" / "b", 10)
    with os.fdopen(os.open(folder / "d" / "b", os.O_RDWR | os.O_SYNC), "r+b") as file:
        os.posix_fallocate(file.fileno(), 0, 20)
        file.write(b"z")


def a_file_without_a_name(folder):
    fd = os.open(folder, os.O_TMPFILE | os.O_WRONLY, 0o600)
    os.write(fd, b"text")
    dir_fd = os.open(folder, os.O_RDONLY)
    os.link(f"/proc/self/fd/{fd}", "a", dst_dir_fd=dir_fd, follow_symlinks=True)
    os.write(fd, b" and more")


def relative_paths(folder):
    os.chdir(folder)
    Path("a").write_text("1")
    os.mkdir("d")
    os.rename("a", "d/a")


def an_imported_name(folder):
    (folder / "a").write_text("1")
    aliased_replace(folder / "a", folder / "b")


def libraries(folder):
    with gzip.open(folder / "a.gz", "wb") as packed:
        packed.write(b"1" * 100)
    with zipfile.ZipFile(folder / "a.zip", "w") as archive:
        archive.writestr("name", "data")
    with tarfile.open(folder / "a.tar", "w") as tar:
        tar.add(folder / "a.gz", "a.gz")
    with open(folder / "a.json", "w") as file:
        json.dump([1, 2], file)
    with open(folder / "a.pickle", "wb") as file:
        pickle.dump([1, 2], file)
    with open(folder / "a.csv", "w", newline="") as file:
        csv.writer(file).writerow([1, 2])
    with dbm.dumb.open(str(folder / "db"), "c") as database:
        database["a"] = "1"
    handler = logging.FileHandler(folder / "a.log")
    handler.emit(logging.makeLogRecord({"msg": "hello"}))
    handler.close()


def threads(folder):
    def write(name):
        for number in range(5):
            (folder / f"{name}{number}").write_text("1")

    workers = [threading.Thread(target=write, args=(name,)) for name in "ab"]
    for thread in workers:
        thread.start()
    for thread in workers:
        thread.join()


def an_event_loop(folder):
    async def main():
        await asyncio.to_thread((folder / "a").write_text, "1")

    asyncio.run(main())


FOLLOWED = (
    *(text, binary, unbuffered, line_by_line, read_and_write, paths, links, temporary_files, copies),
    *(copies_in_the_kernel, descriptors, a_file_without_a_name, relative_paths, an_imported_name),
    *(libraries, threads, an_event_loop),
)


def memory_maps(folder):
    (folder / "a").write_bytes(bytes(100))
    with open(folder / "a", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[0] = 1


def sqlite(folder):
    database = sqlite3.connect(folder / "a")
    database.execute("CREATE TABLE pairs (key, value)")
    database.close()


def a_child_process(folder):
    subprocess.run(["sh", "-c", "echo 1 >$0/new", folder], check=True)
    os.rename(folder / "new", folder / "a")
    with open(folder / "a", "a") as file:
        file.write("2")


def a_raw_file(folder):
    with io.FileIO(folder / "a", "w") as file:
        file.write(b"1")


def the_same_bytes_again(folder):
    (folder / "a").write_bytes(b"1")
    a_raw_file(folder)


def a_memory_map_that_ends_as_it_began(folder):
    (folder / "a").write_bytes(b"1")
    with open(folder / "a", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[:] = b"2"
        memory[:] = b"1"


def a_child_that_replaces_a_file_by_its_like(folder):
    (folder / "a").write_bytes(b"1")
    subprocess.run(["sh", "-c", "cp -p a new && mv new a"], cwd=folder, check=True)


def hidden_by(later):
    def pattern(folder):
        the_same_bytes_again(folder)
        later(folder / "a")

    pattern.__name__ = f"hidden_by_{later.__name__}"
    return pattern


def a_write(path):
    path.write_bytes(b"2")


def a_rename(path):
    path.with_name("new").write_bytes(b"2")
    path.with_name("new").replace(path)


NOTICED = (
    *(memory_maps, sqlite, a_child_process, a_raw_file),
    *(the_same_bytes_again, a_memory_map_that_ends_as_it_began, a_child_that_replaces_a_file_by_its_like),
    *map(hidden_by, (a_write, a_rename, Path.touch, Path.unlink)),
)
