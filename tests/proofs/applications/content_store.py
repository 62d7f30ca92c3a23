"""A content store in blocking workers. A blob is named by its hash, and a manifest maps file names to hashes."""

import asyncio
import hashlib
import json
import time
from contextlib import suppress

from . import supervise

UPLOADS = (
    {"logo.svg": b"<svg/>", "index.html": b"<h1>Fruit</h1>"},
    {"icon.svg": b"<svg/>", "style.css": b"h1 { color: red }"},
)


def retry(call, *args):
    while True:
        with suppress(OSError):
            return call(*args)
        time.sleep(2)


def write_blob(vol, path, data):
    vol.put(path, data)


def write_blob_in_place(vol, path, data):
    """The bug: a partial blob has its final name, so the next upload skips it."""
    with vol.open(path, "wb") as file:
        file.write(data)
    vol.fsync(path)
    vol.fsync("/blobs")


def write_blob_then_sync(vol, path, data):
    """A rarer bug: a small blob is created in one step, but the next upload skips it even if it is not durable."""
    vol.write_bytes(path, data)
    vol.fsync(path)
    vol.fsync("/blobs")


def add_to_manifest(vol, name, digest):
    with vol.open("/manifest") as file:
        manifest = json.load(file)
        vol.put("/manifest", json.dumps(manifest | {name: digest}).encode(), if_version=file.version)


def has_blob(vol, path):
    if not vol.exists(path):
        return False
    vol.fsync("/blobs")  # its writer may have died before this step
    return True


def upload(vol, files):
    for name, data in files.items():
        digest = hashlib.sha256(data).hexdigest()[:8]
        if not retry(has_blob, vol, f"/blobs/{digest}"):
            retry(write_blob, vol, f"/blobs/{digest}", data)
        retry(add_to_manifest, vol, name, digest)


async def scenario(cluster):
    one, two = cluster.volumes
    await one.mkdir("/blobs")
    await one.put("/manifest", b"{}")

    async with cluster.faults():
        await asyncio.gather(supervise(cluster, upload, one, UPLOADS[0]), supervise(cluster, upload, two, UPLOADS[1]))

    manifest = json.loads(await one.read_bytes("/manifest"))
    for name, data in (UPLOADS[0] | UPLOADS[1]).items():
        assert name in manifest, f"{name} is not listed"
        assert await one.read_bytes(f"/blobs/{manifest[name]}") == data, f"{name} is damaged"
