"""Memory and CPU time of an off-site index and its history: `python -m benchmarks.offsite_index [ROWS]`.

The rows are saved, a tenth of them is replaced, and the index is compacted, loaded, rewound and expired. Each load
starts like a new process: without a cache, with an empty one, and with a filled one. The files exist only as entries of
a listing, and the segments and the cache are in temporary directories. The exit status is 1 if memory grows
beyond a bound that is the same for any number of rows.
"""

import argparse
import hashlib
import resource
import stat
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

from tests.support.follow import FakeBucket, Link
from volgraph.graph import Seams
from volgraph.translators.features.follow.cache import IndexCache
from volgraph.translators.features.follow.catalog import Catalog, Row
from volgraph.translators.features.follow.store import META, Store, old_key
from volgraph.translators.features.follow.target import Metadata, Sink

GROWTH_MIB_MAX = 128
REPLACED_EVERY = 10
WEEK_NS = 7 * 86400 * 10**9


def row_of(number: int, version: int) -> Row:
    sha256, key = hashlib.sha256(b"%d %d" % (number, version)).hexdigest(), f"photos/{number // 1000}/{number}.jpg"
    gfid = hashlib.sha256(key.encode()).hexdigest()[:32]
    return Row(gfid, stat.S_IFREG | 0o644, 0, 0, version, version, number + 1, sha256=sha256, key=key, etag=sha256[:32])


class IndexOnDisk(FakeBucket):
    def __init__(self, directory: Path, rows: int) -> None:
        super().__init__(Link())
        self._directory, self._rows = directory, rows

    async def list(self, prefix: str, visit: Callable[[str, str], object]) -> None:
        for path in self._directory.iterdir():
            visit(META + path.name, "etag")
        for number in range(0 if prefix else self._rows):
            row = row_of(number, 1)
            if number % REPLACED_EVERY == 0:
                visit(old_key(row.sha256), row.etag)
                row = row_of(number, 2)
            visit(row.key, row.etag)

    def _path(self, key: str) -> Path:
        return self._directory / key.removeprefix(META)

    async def get(self, key: str, sink: Sink) -> Metadata:
        await sink(self._path(key).read_bytes())
        return {}

    async def create(self, key: str, data: bytes) -> str:
        self._path(key).write_bytes(data)
        return "etag"

    async def delete(self, keys: Sequence[str]) -> None:
        for key in keys:
            self._path(key).unlink()


def peak_mib() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


async def measure(target: IndexOnDisk, rows: int, caches: Path) -> None:
    catalog, seams = Catalog(), Seams()
    store = Store(target, "target", catalog, seams, None, WEEK_NS)

    async def step(title: str, work: Awaitable[object]) -> None:
        began = time.process_time()
        await work
        file_mib = catalog.one("PRAGMA page_count")[0] * catalog.one("PRAGMA page_size")[0] / 2**20
        figures = f"{time.process_time() - began:6.1f} s CPU {peak_mib():5.0f} MiB peak {file_mib:6.0f} MiB on disk"
        print(f"{title:14}{figures}", flush=True)

    async def save(version: int, every: int = 1) -> None:
        for number in range(0, rows, every):
            row = row_of(number, version)
            catalog.set_row(row.key.encode(), row)
            catalog.set_unsaved(row.key.encode())
        await store.commit(pending=0)

    async def load(cache: IndexCache | None) -> None:
        nonlocal catalog, store
        catalog.close()
        catalog = Catalog()
        store = Store(target, "target", catalog, seams, None, WEEK_NS, cache)
        await store.read_owner()
        await store.load(both_copies=True)

    await store.claim("1" * 32)
    await step("save", save(1))
    await step("replace", save(2, REPLACED_EVERY))
    await step("snapshot", store.snapshot())
    await store.delete_old_segments()
    await step("load", load(None))
    for title in ("load and cache", "load cached"):
        await step(title, load(IndexCache(caches, "target", seams.blocking)))
    await step("check listing", store.verify_listing())
    await step("rewind", store.rewind(next(store.history.states())))
    assert (catalog.row_count, next(catalog.rows())[1]) == (rows, row_of(0, 1))
    store.keep_ns = 0
    await step("expire", store.prune())
    assert len(list(store.history.states())) == 1
    catalog.close()
    print(f"the cache has {sum(path.stat().st_size for path in caches.iterdir()) / 2**20:.0f} MiB")


async def main(rows: int) -> bool:
    before = peak_mib()
    with TemporaryDirectory() as directory, TemporaryDirectory() as caches:
        await measure(IndexOnDisk(Path(directory), rows), rows, Path(caches))
    growth = peak_mib() - before
    print(f"{rows:,} rows: memory grew by {growth:.0f} MiB (bound: {GROWTH_MIB_MAX})")
    return growth <= GROWTH_MIB_MAX


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", type=int, nargs="?", default=1_000_000)
    sys.exit(not anyio.run(main, parser.parse_args().rows))
