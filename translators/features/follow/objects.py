"""Writes, reuses and deletes the objects that hold the contents of files.

One rule protects the history: an object under a file's own path is copied to `OLD` before it is replaced or deleted. If
the store cannot copy it, it stays. All other keys are written once, and stay for as long as a version needs them.
"""

import errno
import hashlib
import unicodedata
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice

from volgraph.graph import host
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.translators.common.encryption import Unsealer

from .catalog import SMALL_BYTES, Row
from .helpers import Locks, paced, run_steps
from .store import MARKER, OLD, OTHER, OTHER_KEY, UNINDEXED, Outdated, Store, bytes_of, old_key, own_key, sha256_in
from .target import NO_SPACE, RESERVED, STAGING, UNKNOWN_ETAG, Archived, CopyAbandoned, KeyRefused, Metadata, Source

log = get_logger("follow")

DELETE_BATCH = 1000


def _is_path(key: str) -> bool:
    return not key.startswith(f"{RESERVED}/")


class Objects:
    def __init__(self, store: Store) -> None:
        self._store, self._catalog, self._target = store, store.catalog, store.target
        self._locks = Locks[str]()
        """Held for each key that is being read, copied, written or deleted."""

    # --- reusing contents ---------------------------------------------------------------------------------------------

    def may_have(self, row: Row, key: str | None) -> bool:
        """Return whether to hash a file before its upload. Sending a small one costs less than copying another's."""
        catalog, is_large = self._catalog, row.size > SMALL_BYTES
        if key is not None and catalog.etag(key) is not None and catalog.sha256(key) is None:
            return True
        link = next(catalog.rows_of(row.gfid), (b"", None))[1]
        if link and link.size == row.size:
            return True
        return self._store.history.has_size(row.size, None if is_large else row.gfid)

    async def reuse(self, row: Row, key: str | None) -> Row | None:
        """Return a row with an object, if the target has its contents. `key` is where they belong, unless anywhere."""
        tried, candidates = set[str](), partial(self._store.locations, row)
        while source := next((each for each in (key, *candidates()) if each and each not in tried), None):
            tried.add(source)
            if self._catalog.etag(source) == UNKNOWN_ETAG or await self._identify(source, row) != row.sha256:
                continue
            is_usable = source in (key, row.key) or source.startswith(OTHER)
            if key and source != key and await self.vacate(key) and await self.copy(source, key, row.sha256):
                source = key
            elif not is_usable and await self.copy(source, other := self._store.new_key(), row.sha256):
                source = other
            elif not is_usable:
                continue
            if self._catalog.sha256(source) == row.sha256:
                return row._replace(key=source, etag=self._catalog.etag(source) or "")
        return None

    async def _identify(self, key: str, wanted: Row | None = None) -> str | None:
        """Return the hash of an object's contents, if they are `wanted` or those of a version.

        The object is downloaded if no row has its etag, as after a crash or a move of the target.
        """
        catalog, digest, size = self._catalog, hashlib.sha256(), 0
        unsealer = None if self._store.key is None else Unsealer(self._store.key)

        async def sink(piece: bytes) -> None:
            nonlocal size
            digest.update(unsealer.update(piece) if unsealer else piece)
            size += len(piece)

        async with self._locks.holding(key):
            if (etag := catalog.etag(key)) is None or catalog.sha256(key) is not None:
                return catalog.sha256(key)
            try:
                await self._target.get(key, sink)
                digest.update(unsealer.finish() if unsealer else b"")
            except FileNotFoundError:
                catalog.set_object(key, None)
            except OSError as error:
                if not isinstance(error, Archived) and error.errno not in (errno.EBADMSG, host.EUCLEAN):
                    raise
            else:
                found = digest.hexdigest()
                is_known = (wanted and wanted.sha256 == found) or self._store.history.size_of(found) is not None
                catalog.identify(key, etag, found if is_known else "", size)
            return catalog.sha256(key)

    # --- writing ------------------------------------------------------------------------------------------------------

    async def put(self, key: str, source: Source, size: int, metadata: Metadata) -> str:
        """Upload an object to a new or vacated key, and return its etag."""
        async with self._locks.holding(key):
            return await self._write(key, partial(self._target.put, key, source, size, metadata))

    async def copy(self, source: str, key: str, sha256: str | None) -> bool:
        """Copy an object to a new or vacated key. Return False if that is refused, or its hash is no longer this."""
        catalog = self._catalog
        async with self._locks.holding(source, key):
            if sha256 and catalog.sha256(key) == sha256:
                return True
            if catalog.sha256(source) != sha256:
                return False
            size = catalog.size(source)
            try:
                etag = await self._write(key, partial(self._target.copy, source, key, size))
            except KeyRefused:
                return False
            except FileNotFoundError:
                raise Outdated from None
            catalog.identify(key, etag, sha256 or "", size)
            return True

    async def _write(self, key: str, request: Callable[[], Awaitable[str]]) -> str:
        await self._store.verify()
        try:
            etag = await request()
        except CopyAbandoned:
            self._catalog.set_object(key, None)
            raise
        except OSError as error:
            if not isinstance(error, KeyRefused) and error.errno not in NO_SPACE:
                self._catalog.set_object(key, UNKNOWN_ETAG)
                self._catalog.add_garbage(key)
            raise
        self._catalog.set_object(key, etag)
        return etag

    async def vacate(self, key: str) -> bool:
        """Save what is under a file's own path, if anything may need it. Return whether it may be replaced now."""
        store, catalog = self._store, self._catalog
        if not self._needs_copy(key):
            return True
        sha256 = await self._identify(key)
        if catalog.etag(key) is None:
            return True
        saved = old_key(sha256) if sha256 else store.new_key(UNINDEXED)
        if not await self.copy(key, saved, sha256):
            return not store.keep_ns
        if not sha256:
            log.warning("%s: the index does not describe the object %r; it is kept as %s", store.location, key, saved)
            await store.add_stray(saved)
        catalog.add_garbage(saved)
        return True

    def _needs_copy(self, key: str) -> bool:
        return bool(self._store.keep_ns) or self._has_moved(key)

    def _has_moved(self, key: str) -> bool:
        """Return whether the file that is stored under a key has another path now, as a rotated log has."""
        row, entry = self._catalog.row(bytes_of(key)), self._catalog.entry(bytes_of(key))
        if row is None or entry is None or row.gfid == entry.gfid.hex() or not self._catalog.is_intact(row):
            return False
        return any(self._catalog.todo(each.path) for each in self._catalog.entries_of(bytes.fromhex(row.gfid)))

    # --- deleting -----------------------------------------------------------------------------------------------------

    async def find_garbage(self) -> None:
        """After a load, queue every object without a current row."""
        store, catalog = self._store, self._catalog
        async for key in paced(catalog.keys()):
            if catalog.is_used(key):
                continue
            if OTHER_KEY.fullmatch(key) or key.startswith(OLD):
                catalog.add_garbage(key)
                if not store.is_indexed(key):
                    await store.add_stray(key)
            elif key.startswith(STAGING):
                catalog.add_garbage(key)
            elif store.key is None and own_key(bytes_of(key)):
                catalog.add_garbage(key, is_ours=store.is_indexed(key))

    async def collect(self, garbage: Sequence[tuple[str, bool]], may_delete: Callable[[str], bool]) -> int:
        """Delete the queued objects that nothing needs, and set the history's aside. Return the number deleted."""
        catalog, unneeded = self._catalog, dict[str, str | None]()

        async def check(candidate: tuple[str, bool]) -> None:
            key, is_ours = candidate
            if catalog.is_used(key) or catalog.etag(key) is None or not (is_ours or await self._has_our_marker(key)):
                catalog.drop_garbage(key)
            elif may_delete(key):
                etag = catalog.etag(key)
                if (size := await self._size_in_history(key)) is None:
                    unneeded[key] = etag
                elif not catalog.is_used(key):
                    catalog.retain(key, size)

        await run_concurrently(check, garbage, self._target.concurrency)
        if unneeded:
            await self._store.verify()
        keys = [key for key, etag in unneeded.items() if may_delete(key) and self._is_idle(key, etag)]
        if keys:
            await self._delete(keys)
        return len(keys)

    async def delete_expired(self) -> None:
        """Free space outside a round: delete the history that is older than `keep`. The next round records that."""
        store, catalog = self._store, self._catalog
        log.info("%s is full: deleting the versions that have been unused for longer than keep", store.location)
        await run_steps(store.history.check_out())
        await self.find_garbage()  # after the expiry, the objects would be taken for strays
        await store.expire_history()
        garbage = ((key, True) for key, _, is_ours in catalog.garbage() if is_ours)
        while batch := list(islice(garbage, DELETE_BATCH)):
            await self.collect(batch, lambda key: not _is_path(key) or bool(catalog.sha256(key)))

    def _is_idle(self, key: str, etag: str | None) -> bool:
        """Return whether no upload has begun to use an object, or relies on it as the copy of what it replaces."""
        replaced = self._store.history.being_replaced(sha256_in(key)) if key.startswith(OLD) else []
        is_awaited = any(self._needs_copy(row.key) or not self._catalog.is_intact(row) for row in replaced)
        return self._catalog.etag(key) == etag and not (is_awaited or key in self._locks or self._catalog.is_used(key))

    async def _delete(self, keys: Sequence[str]) -> None:
        catalog = self._catalog
        async with self._locks.holding(*keys):
            for key in keys:
                log.debug("%s: deleting %r, which neither a file nor the history needs", self._store.location, key)
                catalog.drop_garbage(key)
                catalog.set_object(key, UNKNOWN_ETAG)
            await self._target.delete(keys)
            for key in keys:
                catalog.set_object(key, None)
                self._store.history.drop_stray(key)
        normalized = (unicodedata.normalize("NFC", key) for key in keys)
        if any(catalog.etag(key) is not None for key in normalized):  # some stores take both forms for one object
            raise Outdated

    async def _size_in_history(self, key: str) -> int | None:
        """Return the size of an unused object that must stay, or None. One under a file's path moves if it can."""
        store, history = self._store, self._store.history
        if store.keeps_stray(key):
            return self._catalog.size(key)
        if key.startswith(OLD):
            return history.size_of(sha256_in(key), past_only=True)
        if not _is_path(key):
            return None if (version := history.newest_with_key(key)) is None else version.row.size
        if not store.keep_ns or history.stray(key):
            return None
        sha256 = await self._identify(key)
        if sha256 and (history.size_of(sha256) is None or self._is_under_another_path(sha256)):
            return None
        try:
            if await self.vacate(key):
                return None
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            log_ignored(log, error)
        if not sha256:
            await store.add_stray(key)
        return self._catalog.size(key)

    def _is_under_another_path(self, sha256: str) -> bool:
        """Return whether a current file has these contents, as after a rename. They are saved when that one goes."""
        for key in filter(_is_path, self._store.history.keys_of(sha256)):
            version = self._store.history.newest_with_key(key)
            if version and version.until is None and version.row.sha256 == sha256 == self._catalog.sha256(key):
                return True
        return False

    async def _has_our_marker(self, key: str) -> bool:
        """Return whether this volume wrote an object before a crash. What others have put on the target stays."""
        with suppress(FileNotFoundError, Archived):
            return (await self._target.get(key, None)).get(MARKER) == self._store.owner
        return False
