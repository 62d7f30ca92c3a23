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


def text(directory):
    with open(directory / "a", "w", encoding="utf-8") as file:
        file.write("né\n")
        file.flush()
        print("two", file=file)


def binary(directory):
    with open(directory / "a", "wb") as file:
        file.write(bytes(100_000))
        file.write(b"end")


def unbuffered(directory):
    with open(directory / "a", "wb", buffering=0) as file:
        file.write(b"abcdef")
        file.seek(1)
        file.write(b"B")
        file.truncate()


def line_by_line(directory):
    with open(directory / "a", "w", buffering=1) as file:
        file.write("one\n")
        file.write("two\n")


def read_and_write(directory):
    (directory / "a").write_text("0123456789")
    with open(directory / "a", "r+b") as file:
        file.seek(3)
        file.write(b"xx")
        file.seek(0)
        assert file.read(6) == b"012xx5"
        file.truncate(7)
    with open(directory / "a", "a+") as file:
        file.write("end")
        file.seek(0)
        assert file.read() == "012xx56end"
    with open(directory / "a", "w") as file:
        file.write("new")


def paths(directory):
    (directory / "d" / "e").mkdir(parents=True)
    (directory / "d" / "e").mkdir(parents=True, exist_ok=True)
    (directory / "d" / "x").write_bytes(b"1")
    (directory / "d" / "x").rename(directory / "d" / "e" / "y")
    (directory / "d" / "e" / "y").chmod(0o600)
    (directory / "t").touch()
    (directory / "t").touch()
    (directory / "t").unlink()


def links(directory):
    (directory / "d").mkdir()
    (directory / "symlink").symlink_to("d")
    (directory / "symlink" / "a").write_text("1")
    (directory / "same").hardlink_to(directory / "d" / "a")
    (directory / "same").write_text("2")
    (directory / "ahead").symlink_to("not yet there")
    (directory / "ahead").write_text("3")
    os.mkfifo(directory / "fifo")


def temporary_files(directory):
    with tempfile.NamedTemporaryFile(dir=directory) as file:
        file.write(b"gone")
    with tempfile.NamedTemporaryFile("w", dir=directory, delete=False) as kept:
        kept.write("kept")
    os.replace(kept.name, directory / "a")
    fd, _ = tempfile.mkstemp(dir=directory)
    os.write(fd, b"1")
    os.close(fd)
    with tempfile.TemporaryDirectory(dir=directory) as inner:
        Path(inner, "a").write_text("1")
    with tempfile.TemporaryFile(dir=directory) as nameless:
        nameless.write(b"1")


def copies(directory):
    (directory / "a").write_text("text" * 1000)
    (directory / "a").chmod(0o640)
    shutil.copyfile(directory / "a", directory / "b")
    shutil.copy2(directory / "a", directory / "c")
    (directory / "d").mkdir()
    shutil.move(directory / "b", directory / "d")
    shutil.copytree(directory / "d", directory / "e")
    shutil.rmtree(directory / "d")
    with tempfile.NamedTemporaryFile("w", delete=False) as outside:
        outside.write("from outside")
    shutil.move(outside.name, directory / "f")


def copies_in_the_kernel(directory):
    (directory / "a").write_bytes(b"12345")
    with open(directory / "a", "rb") as source, open(directory / "b", "wb") as target:
        if hasattr(os, "copy_file_range"):  # not in every build of Python
            os.copy_file_range(source.fileno(), target.fileno(), 3)
        os.sendfile(target.fileno(), source.fileno(), 1, 3)


def descriptors(directory):
    dir_fd = os.open(directory, os.O_RDONLY)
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
    os.truncate(directory / "d" / "b", 10)
    with os.fdopen(os.open(directory / "d" / "b", os.O_RDWR | os.O_SYNC), "r+b") as file:
        os.posix_fallocate(file.fileno(), 0, 20)
        file.write(b"z")


def o_tmpfile(directory):
    fd = os.open(directory, os.O_TMPFILE | os.O_WRONLY, 0o600)
    os.write(fd, b"text")
    dir_fd = os.open(directory, os.O_RDONLY)
    os.link(f"/proc/self/fd/{fd}", "a", dst_dir_fd=dir_fd, follow_symlinks=True)
    os.write(fd, b" and more")


def relative_paths(directory):
    os.chdir(directory)
    Path("a").write_text("1")
    os.mkdir("d")
    os.rename("a", "d/a")


def imported_alias(directory):
    (directory / "a").write_text("1")
    aliased_replace(directory / "a", directory / "b")


def libraries(directory):
    with gzip.open(directory / "a.gz", "wb") as packed:
        packed.write(b"1" * 100)
    with zipfile.ZipFile(directory / "a.zip", "w") as archive:
        archive.writestr("name", "data")
    with tarfile.open(directory / "a.tar", "w") as tar:
        tar.add(directory / "a.gz", "a.gz")
    with open(directory / "a.json", "w") as file:
        json.dump([1, 2], file)
    with open(directory / "a.pickle", "wb") as file:
        pickle.dump([1, 2], file)
    with open(directory / "a.csv", "w", newline="") as file:
        csv.writer(file).writerow([1, 2])
    with dbm.dumb.open(str(directory / "db"), "c") as database:
        database["a"] = "1"
    handler = logging.FileHandler(directory / "a.log")
    handler.emit(logging.makeLogRecord({"msg": "hello"}))
    handler.close()


def threads(directory):
    def write(name):
        for number in range(5):
            (directory / f"{name}{number}").write_text("1")

    workers = [threading.Thread(target=write, args=(name,)) for name in "ab"]
    for thread in workers:
        thread.start()
    for thread in workers:
        thread.join()


def event_loop(directory):
    async def main():
        await asyncio.to_thread((directory / "a").write_text, "1")

    asyncio.run(main())


INTERCEPTED = (
    *(text, binary, unbuffered, line_by_line, read_and_write, paths, links, temporary_files, copies),
    *(copies_in_the_kernel, descriptors, o_tmpfile, relative_paths, imported_alias),
    *(libraries, threads, event_loop),
)


def memory_maps(directory):
    (directory / "a").write_bytes(bytes(100))
    with open(directory / "a", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[0] = 1


def sqlite(directory):
    database = sqlite3.connect(directory / "a")
    database.execute("CREATE TABLE pairs (key, value)")
    database.close()


def child_process(directory):
    subprocess.run(["sh", "-c", "echo 1 >$0/new", directory], check=True)
    os.rename(directory / "new", directory / "a")
    with open(directory / "a", "a") as file:
        file.write("2")


def raw_file(directory):
    with io.FileIO(directory / "a", "w") as file:
        file.write(b"1")


def identical_rewrite(directory):
    (directory / "a").write_bytes(b"1")
    raw_file(directory)


def reverted_memory_map(directory):
    (directory / "a").write_bytes(b"1")
    with open(directory / "a", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[:] = b"2"
        memory[:] = b"1"


def identical_replacement_by_child(directory):
    (directory / "a").write_bytes(b"1")
    subprocess.run(["sh", "-c", "cp -p a new && mv new a"], cwd=directory, check=True)


def hidden_by(later):
    def pattern(directory):
        identical_rewrite(directory)
        later(directory / "a")

    pattern.__name__ = f"hidden_by_{later.__name__}"
    return pattern


def overwrite(path):
    path.write_bytes(b"2")


def rename_over(path):
    path.with_name("new").write_bytes(b"2")
    path.with_name("new").replace(path)


BYPASSING = (
    *(memory_maps, sqlite, child_process, raw_file),
    *(identical_rewrite, reverted_memory_map, identical_replacement_by_child),
    *map(hidden_by, (overwrite, rename_over, Path.touch, Path.unlink)),
)
