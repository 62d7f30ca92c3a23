"""A client process for a peer: `peer_client.py gfapi VOLFILE`, `floor DIRECTORY` or `s3 HOST:PORT`.

It runs the requests of `client.py`, with a thread for each concurrent caller.
"""

import ctypes
import hashlib
import hmac
import http.client
import json
import os
import queue
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from benchmarks.deployed.client import FILE_MODES, LARGE, ON_KEPT_FILE, SMALL, Request, contents
from tests.support.gluster.gfapi import Gfapi
from tests.support.small_s3 import BUCKET, KEY_ID, SECRET
from tests.support.waiting import HANG_SECONDS, wait_until


class Files:
    """Builds `makedirs` and `put` on the file operations of a subclass, which are those of `Gfapi`."""

    def makedirs(self, path: str) -> None:
        for directory in [*reversed(Path(path).parents), path][1:]:
            with suppress(FileExistsError):
                self.mkdir(str(directory))

    def put(self, path: str, size: int) -> None:
        """Replace a file atomically and durably, with two syncs."""
        block = contents(min(size, len(LARGE)))
        fd = self.creat(temporary := f"{path}.new", os.O_WRONLY | os.O_TRUNC)
        for offset in range(0, size, len(block)):
            self.pwrite(fd, block, offset)
        self.fsync(fd)
        self.close(fd)
        self.rename(temporary, path)
        self.fsync_directory(os.path.dirname(path))


class GlusterFiles(Gfapi, Files):
    def __init__(self, volfile: str) -> None:
        super().__init__(Path(volfile), Path(volfile).with_suffix(".log"))

    def fsync_directory(self, path: str) -> None:
        self.fsync(fd := self._call("glfs_opendir", self._fs, os.fsencode(path)))
        self._call("glfs_closedir", fd)


class PlainFiles(Files):
    """The floor: each change is a system call in three directories, one after the other. Reads use the first."""

    def __init__(self, parent: str) -> None:
        self._roots = [f"{parent}/{name}" for name in "abc"]
        for root in self._roots:
            os.makedirs(root, exist_ok=True)

    def creat(self, path: str, flags: int = os.O_RDWR) -> list[int]:
        return [os.open(root + path, flags | os.O_CREAT, 0o644) for root in self._roots]

    def open(self, path: str) -> list[int]:
        return [os.open(self._roots[0] + path, os.O_RDONLY)]

    def close(self, fds: list[int]) -> None:
        for fd in fds:
            os.close(fd)

    def pread(self, fds: list[int], size: int, offset: int) -> bytes:
        return os.pread(fds[0], size, offset)

    def pwrite(self, fds: list[int], data: bytes, offset: int) -> None:
        for fd in fds:
            os.pwrite(fd, data, offset)

    def fsync(self, fds: list[int]) -> None:
        for fd in fds:
            os.fsync(fd)

    def fsync_directory(self, path: str) -> None:
        self.fsync(fds := [os.open(root + path, os.O_RDONLY) for root in self._roots])
        self.close(fds)

    def stat(self, path: str) -> os.stat_result:
        return os.stat(self._roots[0] + path)

    def count_entries(self, path: str) -> int:
        return len(os.listdir(self._roots[0] + path))

    def chmod(self, path: str, mode: int) -> None:
        for root in self._roots:
            os.chmod(root + path, mode)

    def rename(self, source: str, target: str) -> None:
        for root in self._roots:
            os.rename(root + source, root + target)

    def unlink(self, path: str) -> None:
        for root in self._roots:
            os.unlink(root + path)

    def mkdir(self, path: str) -> None:
        for root in self._roots:
            os.mkdir(root + path)

    def rmdir(self, path: str) -> None:
        for root in self._roots:
            os.rmdir(root + path)


class Bucket:
    """An S3 client for puts. It keeps its connections and hashes no payload, so it adds little to the server's time."""

    IDLE_SECONDS_MAX = 10
    """An older connection is replaced, because the server may have closed it."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._idle: queue.LifoQueue[tuple[http.client.HTTPConnection, float]] = queue.LifoQueue()
        wait_until(self._create, "the S3 server")

    def makedirs(self, path: str) -> None:
        """A bucket has no directories."""

    def put(self, path: str, size: int) -> None:
        self._send(f"/{BUCKET}{path}", contents(size))

    def _create(self) -> bool:
        """Create the bucket. Return False if the server is still starting."""
        try:
            self._send(f"/{BUCKET}", b"")
        except ConnectionRefusedError:
            return False
        except FileExistsError:  # an earlier client has created it
            pass
        return True

    def _send(self, path: str, body: bytes) -> None:
        connection = self._connection()
        connection.request("PUT", path, body, self._signed_headers(path))
        reply = connection.getresponse()
        text = reply.read().decode()
        self._idle.put((connection, time.monotonic()))
        if reply.status != http.client.OK:
            errors = {http.client.SERVICE_UNAVAILABLE: ConnectionRefusedError, http.client.CONFLICT: FileExistsError}
            error = errors.get(reply.status, OSError)
            raise error(f"PUT {path}: {reply.status} {' '.join(text.split())}")

    def _connection(self) -> http.client.HTTPConnection:
        try:
            connection, last_used = self._idle.get_nowait()
        except queue.Empty:
            return http.client.HTTPConnection(self._address, timeout=HANG_SECONDS)
        if time.monotonic() - last_used > self.IDLE_SECONDS_MAX:
            connection.close()  # the next request connects again
        return connection

    def _signed_headers(self, path: str) -> dict[str, str]:
        """Sign with AWS Signature Version 4. The path must need no quoting."""
        now, payload = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), "UNSIGNED-PAYLOAD"
        headers = {"host": self._address, "x-amz-content-sha256": payload, "x-amz-date": now}
        names, scope = ";".join(headers), f"{now[:8]}/us-east-1/s3/aws4_request"
        lines = [f"{name}:{value}" for name, value in headers.items()]
        canonical_request = "\n".join(["PUT", path, "", *lines, "", names, payload])
        signed_text = f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(canonical_request.encode()).hexdigest()}"
        key = f"AWS4{SECRET}".encode()
        for part in scope.split("/"):
            key = hmac.digest(key, part.encode(), "sha256")
        signature = hmac.digest(key, signed_text.encode(), "sha256").hex()
        fields = f"Credential={KEY_ID}/{scope}, SignedHeaders={names}, Signature={signature}"
        return {**headers, "authorization": f"AWS4-HMAC-SHA256 {fields}"}


def run_requests(api: GlusterFiles | PlainFiles | Bucket) -> None:
    block = ctypes.create_string_buffer(len(LARGE))

    def open_file(name: str, mode: str) -> int | list[int]:
        return api.open(name) if mode == "rb" else api.creat(name, os.O_WRONLY | os.O_TRUNC)

    def write(suffix: int | str) -> None:
        api.pwrite(fd := open_file(f"{path}{suffix}", "wb"), SMALL, 0)
        api.close(fd)

    def read(number: int) -> None:
        fd = api.open(f"{path}{number}")
        assert len(api.pread(fd, len(SMALL), 0)) == len(SMALL)
        api.close(fd)

    def replace(number: int) -> None:
        write(f"{number}.new")
        api.rename(f"{path}{number}.new", f"{path}{number}")

    def commit(number: int) -> None:
        api.pwrite(file, SMALL, number * len(SMALL))
        api.fsync(file)

    def read_block(number: int) -> None:
        assert api.pread_into(file, block, number * len(LARGE)) == len(LARGE)

    def pread(number: int) -> None:
        assert len(api.pread(file, len(SMALL), number * len(SMALL))) == len(SMALL)

    operations = {
        "makedirs": lambda _: api.makedirs(path),
        "listdir": lambda _: api.count_entries(path),
        "write": write,
        "stat": lambda number: api.stat(f"{path}{number}"),
        "chmod": lambda number: api.chmod(f"{path}{number}", 0o600),
        "rename": lambda number: api.rename(f"{path}{number}", f"{request.target}{number}"),
        "unlink": lambda number: api.unlink(f"{path}{number}"),
        "mkdir": lambda number: api.mkdir(f"{path}{number}"),
        "rmdir": lambda number: api.rmdir(f"{path}{number}"),
        "put": lambda number: api.put(request.put_path(number), request.size),
        "pwrite": lambda number: api.pwrite(file, SMALL, number * len(SMALL)),
        "pread": pread,
        "pwrite and fsync": commit,
        "read": read,
        "replace": replace,
        "commit": commit,
        "write stream": lambda number: api.pwrite(file, LARGE, number * len(LARGE)),
        "read stream": read_block,
    }

    def caller(first: int) -> None:
        for number in range(first, request.calls, request.callers):
            operations[operation](number)

    kept_files = {}
    with ThreadPoolExecutor(64) as threads:
        for line in sys.stdin:
            request = Request(*json.loads(line))
            operation, path = request.operation, request.path
            if operation in ON_KEPT_FILE and path not in kept_files:
                kept_files[path] = api.creat(path)
            file = open_file(path, FILE_MODES[operation]) if operation in FILE_MODES else kept_files.get(path)
            began = time.perf_counter()
            if request.callers == 1:  # waking a thread would cost as much as many of the shortest calls
                caller(0)
            else:
                list(threads.map(caller, range(request.callers)))
            if operation in FILE_MODES:
                api.close(file)
            print(time.perf_counter() - began, flush=True)


if __name__ == "__main__":
    library, target = sys.argv[1:]
    run_requests({"gfapi": GlusterFiles, "floor": PlainFiles, "s3": Bucket}[library](target))
    os._exit(0)  # libgfapi leaves threads behind
