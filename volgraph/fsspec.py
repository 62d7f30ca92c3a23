"""The fsspec filesystem `volgraph://`: pandas, pyarrow, zarr, dask and others read and write volumes through it.

    pandas.read_csv("volgraph:///srv/mirror.vol:/tables/a.csv")

A URL is `volgraph://`, and then what the command line takes: `SPEC:/path`. Or the spec is an option of the filesystem:
`storage_options={"spec": ...}` with a path, `gluster://HOST/ID`, or the text of a spec.
"""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections.abc import AsyncIterator, Callable, Hashable, Mapping
from contextlib import asynccontextmanager, nullcontext, suppress
from datetime import UTC, datetime
from stat import S_ISDIR, S_ISLNK, S_ISREG
from typing import Any, TypeAlias, TypeVar

from fsspec import AbstractFileSystem
from fsspec.asyn import AsyncFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.compression import compr
from fsspec.config import apply_config
from fsspec.core import get_compression
from fsspec.utils import isfilelike, stringify_path

from volgraph.graph.whole_files import WHOLE_MAX, WholeFile

from .copying import LocalTree, VolumeTree
from .copying.copy import ONTO_ITSELF, refuse_brick, refuse_second_way
from .directories import stat_result
from .files import IO_BYTES_MAX, File, octets
from .fsspec_callers import first_of_list, makes_parents, read_by_dask_write
from .fsspec_calls import blocking_twin, on_its_loop, with_blocking_twins
from .fsspec_files import (
    Held,
    Reader,
    StreamedFile,
    Uncommitted,
    closing_below,
    copying_to,
    made_or_removed,
    remove_if_same,
)
from .fsspec_names import FileSystemNames
from .fsspec_options import OPTIONS, usable
from .fsspec_order import CopiesInOrder
from .fsspec_paths import PROTOCOL, SpecOfUrl, divided, is_same, spec_of_chain, url_of, whole
from .fsspec_pyarrow import of_one_folder_for_pyarrow
from .fsspec_removed import Moved, Removed
from .fsspec_transactions import WholeTransaction, started_by_hand, transaction_of
from .fsspec_volumes import SharedVolume
from .paths import SYMLINKS_MAX
from .text import encoded
from .volume import Volume
from .volume_names import NO_OBJECT
from .volume_sync import VolumeSync

R = TypeVar("R")

OPTIONS_OF_FSSPEC = frozenset(("batch_size", "loop", "listings_expiry_time", "max_paths", "use_listings_cache"))
"""What any filesystem of fsspec takes."""
IN_TRANSACTION = 'transaction could not take that back: write the whole file with "wb", or do this after it'
ONE_VOLUME_A_LIST = (
    "Is of another volume than the first URL of its list, and fsspec opens a list with one filesystem: write"
    ' [fsspec.open(url, "wb") for url in urls], or'
    " dask.dataframe.concat([dask.dataframe.read_csv(url) for url in urls])"
)
READ_BY_DASK = "Cannot overwrite a table that the same dask graph reads: write to a new directory, then move it"
Info: TypeAlias = dict[str, Any]


class Remembered(type(AsyncFileSystem)):  # type: ignore[misc]  # fsspec has no types
    """fsspec remembers each filesystem by its arguments, and pickles them. So the path of a spec is made absolute
    before: a relative one names another volume after `os.chdir`, and in a process with another working folder."""

    def __call__(cls, *args: Any, **options: Any) -> Any:
        options = dict(**dict(zip(OPTIONS, args, strict=False)), **options)
        return super().__call__(*args[len(OPTIONS) :], **usable(apply_config(cls, options)))

    @property
    def thread(cls) -> int:
        """Each thread has a filesystem of its own, as with local files; they share the volume. Files that are opened
        with `autocommit=False` belong to the filesystem: with a common one, another thread might commit them."""
        return threading.get_ident()


@with_blocking_twins
class VolumeFileSystem(FileSystemNames, metaclass=Remembered):
    """One volume. In each process it is opened once, on first use, and closed by `close` or when the process ends.

    `spec`, `top`, `params` and `wait` are those of `volgraph.open`. `auto_mkdir`: make the directories above a new
    file, as programs expect that think in keys (zarr, pyarrow).
    """

    protocol = PROTOCOL
    root_marker = "/"
    transaction_type = WholeTransaction
    _extra_tokenize_attributes = ("thread",)

    def __init__(
        self,
        spec: str | os.PathLike[str] | None = None,
        top: str | None = None,
        params: Mapping[str, str | int] | None = None,
        wait: float | None = None,
        auto_mkdir: bool = True,
        asynchronous: bool = False,
        **options: Any,
    ) -> None:
        if "target_protocol" in options:
            raise TypeError(
                "fsspec reads :: as a chain of URLs. Write volgraph://SPEC:/path with one colon. For a name with :: in"
                " it, use fsspec.filesystem('volgraph', spec=SPEC).open(path)"
            )
        for name in options.keys() - OPTIONS_OF_FSSPEC:
            raise TypeError(f"volgraph has no storage option {name!r}: it has {', '.join(OPTIONS)}")
        if spec is None:
            raise ValueError(
                "which volume? write volgraph://SPEC:/path, with a colon behind the spec and then a slash, or give"
                " storage_options={'spec': SPEC}; a SPEC is a file. A cluster needs the colon, too:"
                " gluster://HOST/VOLUME:/path. For fsspec.generic add inst_kwargs={'default_method': 'options'}:"
                " without it the URL is not looked at"
            )
        super().__init__(asynchronous=True, **options)  # True: no thread of fsspec, as the volume has its own
        self.asynchronous = asynchronous
        self.spec = os.fspath(spec)
        self.auto_mkdir = auto_mkdir
        self._how = (top, wait, tuple(sorted((params or {}).items())))
        self._copies = CopiesInOrder()
        self._strip_protocol = self._path_here  # type: ignore[method-assign]

    def __repr__(self) -> str:
        return f"<VolumeFileSystem {'of a text' if chr(10) in self.spec else repr(self.spec)}>"

    # --- the volume ------------------------------------------------------------------------------------------------

    @property
    def volume(self) -> VolumeSync:
        """The volume itself, with all that fsspec has no word for: locks, xattrs, `heal`, `status`."""
        return (self._shared.ready() or self._shared.open()).volume

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """Where fsspec runs the coroutines of this class, for a thread that waits for them."""
        volume = self.volume
        volume._catch_up()
        return volume._portal.loop

    def close(self) -> None:
        """Close the volume for the whole process, so that others may use its disks. The next use opens it again."""
        self._shared.close()

    @property
    def _shared(self) -> SharedVolume:
        key = os.getpid(), self.spec, self._how
        top, wait, params = self._how
        return _volumes.get(key) or _volumes.setdefault(key, SharedVolume(self.spec, top, wait, dict(params)))

    @property
    def _vol(self) -> Volume:
        """For coroutines on the loop of the volume."""
        return self.volume._wrapped

    # --- transactions ----------------------------------------------------------------------------------------------

    def _which_volume(self) -> Hashable:
        """The same for all filesystems of one volume."""
        top, _, params = self._how
        return os.path.realpath(whole(self.spec)), top, params

    @property
    def _intrans(self) -> bool:
        return transaction_of(self) is not None

    @_intrans.setter
    def _intrans(self, ignored: bool) -> None:
        """fsspec keeps this with the filesystem. Here it depends on who asks."""

    @property
    def transaction(self) -> WholeTransaction:
        """`with fs.transaction:` holds back what is written and removed, until the end of the block."""
        own: WholeTransaction = transaction_of(self) or super().transaction
        return own

    def start_transaction(self) -> WholeTransaction:
        """Begin a transaction without a `with`."""
        transaction = self.transaction_type(self)
        transaction.start()
        return transaction

    def end_transaction(self) -> None:
        """Commit what `start_transaction` has begun."""
        (transaction_of(self) or started_by_hand(self) or self.transaction).complete()

    async def _set_aside(self, path: str) -> None:
        transaction, seen = self.transaction, self._seen(path)
        removed = Removed(self._shared, self.volume, path, await self._is_directory(path))  # an error names one path
        with transaction.making(removed):
            if seen == path or await self._vol.exists(path):
                await self._vol.rename(path, removed.temp)
            transaction.pending.has_removed(removed)

    async def _rename(self, old: str, new: str) -> None:
        vol, transaction = self._vol, transaction_of(self)
        if transaction is None:
            return await vol.rename(old, new)
        source, target = await vol.lstat(old), await vol.lstat(new) if await self._is_there(new) else None
        if target is not None and os.path.samestat(source, target):
            return await vol.rename(old, new)  # changes nothing
        is_replaced = target is not None and not S_ISDIR(target.st_mode) and not S_ISDIR(source.st_mode)
        async with self._saving(transaction, new) if is_replaced else nullcontext():
            with transaction.making(Moved(self._shared, self.volume, old, new, source)):
                return await vol.rename(old, new)

    @asynccontextmanager
    async def _saving(self, transaction: WholeTransaction, path: str) -> AsyncIterator[None]:
        """Keep a file that is about to be replaced. A hard link keeps the replacement atomic for readers."""
        vol, saved = self._vol, Removed(self._shared, self.volume, path, False)
        with transaction.making(saved):
            try:
                await vol.link(path, saved.temp)
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.EPERM, errno.EMLINK):
                    raise
                await vol.rename(path, saved.temp)
            try:
                yield
            except OSError:  # the caller may catch this and commit, which deletes the saved file
                if not await self._is_there(path):
                    await vol.rename(saved.temp, path)
                raise

    def _seen(self, path: str) -> str:
        """An asynchronous filesystem shows a transaction its own files. zarr needs that: to change a part of a chunk,
        it reads the chunk that it has written before."""
        transaction = transaction_of(self) if self.asynchronous else None
        return path if transaction is None else transaction.pending.newest(path)

    def _listed_as(self, transaction: WholeTransaction | None, entry: str) -> str | None:
        """The same for an entry of a directory. None: the caller does not see it."""
        if transaction is None:
            return entry
        if transaction.pending.is_removed(entry):
            return None
        if self.asynchronous:
            return transaction.pending.listed_as(entry)
        transaction.pending.was_listed(entry)
        return entry

    # --- URLs ------------------------------------------------------------------------------------------------------

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(each) for each in path]
        return "/" + divided(stringify_path(path))[1].strip("/")

    def _path_here(self, path: Any) -> Any:
        """As `_strip_protocol` of the class, but EXDEV for a URL of another volume: `fs.rm(url)` would remove the file
        of this one."""
        for url in path if isinstance(path, list) else [path]:
            spec, _ = divided(stringify_path(url))
            if spec is not None and not is_same(spec, self.spec):
                raise OSError(errno.EXDEV, "Is a URL of another volume: open it with fsspec.url_to_fs", url)
        return type(self)._strip_protocol(path)

    @staticmethod
    def _get_kwargs_from_urls(path: str) -> dict[str, Any]:
        options = {} if makes_parents() else {"auto_mkdir": False}
        spec, _ = divided(path)
        if spec is None:
            return options
        first, given = first_of_list()
        if first is not None:
            its_spec = spec_of_chain(stringify_path(first)) or apply_config(VolumeFileSystem, given).get("spec")
            if its_spec is not None and not is_same(spec, its_spec):
                raise OSError(errno.EXDEV, ONE_VOLUME_A_LIST, path)
        return {"spec": SpecOfUrl(whole(spec)), **options}

    def unstrip_protocol(self, name: str) -> str:
        return url_of(self.spec, self._strip_protocol(name))

    # --- attributes and listings -----------------------------------------------------------------------------------

    @on_its_loop
    async def _info(self, path: str, **kwargs: Any) -> Info:
        path = self._strip_protocol(path)
        return await self._told(path, await self._vol.lstat(self._seen(path)))

    async def _told(self, path: str, found: os.stat_result) -> Info:
        """A symlink is told as what it leads to, or as itself if it leads nowhere."""
        if not S_ISLNK(found.st_mode):
            return described(path, found)
        link: Info = {"islink": True}
        try:
            link["destination"] = await self._vol.readlink(path)
            found = await self._vol.stat(path)
        except OSError as error:
            if error.errno not in (*NO_OBJECT, errno.EACCES):
                raise
        return described(path, found) | link

    @on_its_loop
    async def _exists(self, path: str, **kwargs: Any) -> bool:
        return await self._vol.exists(self._seen(self._strip_protocol(path)))

    @on_its_loop
    async def _isdir(self, path: str) -> bool:
        return await self._vol.isdir(self._strip_protocol(path))

    @on_its_loop
    async def _isfile(self, path: str) -> bool:
        return await self._vol.isfile(self._seen(self._strip_protocol(path)))

    async def _walk(
        self,
        path: str,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: str | Callable[[OSError], object] = "omit",
        detail: bool = False,
        above: frozenset[int] = frozenset(),
        **kwargs: Any,
    ) -> AsyncIterator[Any]:
        """Directories that are gone or closed to the caller are omitted. But a volume that cannot answer is not empty.
        Else a program would make anew what it already has, or copy half a tree.

        Symlinks are followed, but not to a directory `above` them: such a walk would not end. That one is told with the
        files.
        """
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        path = self._strip_protocol(path)
        try:
            above |= {(await self._info(path))["ino"]}
            listing = await self._ls(path, **kwargs)
        except OSError as error:
            if on_error == "raise":
                raise
            (on_error if callable(on_error) else raise_unless_gone)(error)
            return
        dirs, files = dict[str, Info](), dict[str, Info]()
        for each in listing:
            is_entered = each["type"] == "directory" and each["ino"] not in above
            name = "" if each["name"] == path else os.path.basename(each["name"])
            (dirs if is_entered else files)[name] = each
        found = (dirs, files) if detail else (list(dirs), list(files))
        if topdown:
            yield path, *found
        for name in found[0] if maxdepth != 1 else ():  # without those that the caller has taken out
            below = self._walk(
                os.path.join(path, name), maxdepth and maxdepth - 1, topdown, on_error, detail, above, **kwargs
            )
            async for step in below:
                yield step
        if not topdown:
            yield path, *found

    @on_its_loop
    async def _ls(self, path: str, detail: bool = True, **kwargs: Any) -> list[Any]:
        path, transaction = self._strip_protocol(path), transaction_of(self)
        try:
            listing = self._vol.scandir(self._seen(path))
            entries = [(self._listed_as(transaction, entry.path), entry) async for entry in listing]
            found = [await self._told(name, stat_result(entry.iatt)) for name, entry in entries if name is not None]
        except NotADirectoryError:
            found = [await self._info(path)]
        return found if detail else [each["name"] for each in found]

    find = of_one_folder_for_pyarrow(blocking_twin("_find", AbstractFileSystem.find))

    def created(self, path: str) -> datetime:
        """When its attributes last changed: no file system here tells more."""
        return datetime.fromtimestamp(self.info(path)["created"], UTC)

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    # --- removals --------------------------------------------------------------------------------------------------

    _blocking_rm = blocking_twin("_rm", AbstractFileSystem.rm)

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any) -> None:
        """Remove files or trees. EINVAL if dask is about to overwrite a table that it has yet to read."""
        for fs, sources in read_by_dask_write():
            is_this_volume = isinstance(fs, VolumeFileSystem) and fs._which_volume() == self._which_volume()
            if is_this_volume and any(self._overlap(path, source) for source in sources):
                raise OSError(errno.EINVAL, READ_BY_DASK, path)
        self._blocking_rm(path, recursive, maxdepth, **kwargs)

    def _overlap(self, one: str, other: str) -> bool:
        """Whether one path is the other or contains it, after symlinks are resolved."""
        paths = [self._resolved(self._strip_protocol(path)) for path in (one, other)]
        return os.path.commonpath(paths) in paths

    def _resolved(self, path: str, links_left: int = SYMLINKS_MAX) -> str:
        resolved = "/"
        for name in path.split("/"):
            resolved = os.path.normpath(os.path.join(resolved, name))
            if links_left and self.islink(resolved):
                target = os.path.join(os.path.dirname(resolved), self.volume.readlink(resolved))
                resolved = self._resolved(target, links_left - 1)
        return resolved

    # --- contents --------------------------------------------------------------------------------------------------

    @on_its_loop
    async def _cat_file(self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        path = self._seen(self._strip_protocol(path))
        if start is None and end is None:
            return await self._vol.read_bytes(path)
        async with self._vol.open(path) as file:
            first, last, _ = slice(start, end).indices((await file.stat()).st_size)
            return await file.pread(max(0, last - first), first)

    @on_its_loop
    async def _pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **kwargs: Any) -> None:
        data = octets(value)
        if not await self._made_whole(path, data):
            async with self._copying_to(path, len(data), mode) as file:
                await file.write(data)

    async def _made_whole(self, path: str, data: memoryview) -> bool:
        """Make a small new file in one step. False: write it as any other."""
        if self._intrans:
            return False
        vol = self._vol
        try:
            return await vol._made_whole(self._strip_protocol(path), WholeFile(data), 0o666 & ~vol._caller.umask)
        except FileNotFoundError:  # its folder is missing, and may have to be made
            return False

    @on_its_loop
    async def _cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        async with self._copies.turn(*self._strip_protocol([path1, path2])):
            await self._copy_inside(path1, path2)

    async def _copy_inside(self, path1: str, path2: str) -> None:
        if self._intrans:
            self.transaction.pending.refuse_to_use(self._strip_protocol(path1))
        data = await self._small(path1)
        if data is None:
            await self._makedirs(path2, exist_ok=True)
            return
        if data and await self._made_whole(path2, memoryview(data)):
            return
        async with self._vol.open(self._strip_protocol(path1)) as source:
            found = await source.stat()
            await self._refuse_itself(self._strip_protocol(path1), found, path2)
            async with self._copying_to(path2, found.st_size) as target:
                while data := await source.read(IO_BYTES_MAX):
                    await target.write(data)

    async def _small(self, path: str) -> bytes | None:
        """The bytes of a small file; none of a longer one. None: it is a directory."""
        path = self._strip_protocol(path)
        try:
            found = await self._vol.stat(path)
        except OSError as error:
            if error.errno not in NO_OBJECT:
                raise
            return b""  # to open it tells why
        if S_ISDIR(found.st_mode):
            return None
        return await self._vol.read_bytes(path) if S_ISREG(found.st_mode) and found.st_size <= WHOLE_MAX else b""

    async def _refuse_itself(self, source: str, found: os.stat_result, path: str) -> None:
        """EINVAL if the path is another name of the source: a copy there would empty the file before it is read."""
        with suppress(FileNotFoundError):
            if os.path.samestat(found, await self._vol.stat(self._strip_protocol(path))):
                raise OSError(errno.EINVAL, ONTO_ITSELF, source, None, path)

    @on_its_loop
    async def _put_file(
        self, lpath: str, rpath: str, mode: str = "overwrite", callback: Any = DEFAULT_CALLBACK, **kwargs: Any
    ) -> None:
        async with self._copies.turn(self._strip_protocol(rpath)):
            await self._copy_in(lpath, rpath, mode, callback)

    async def _copy_in(self, lpath: str, rpath: str, mode: str, callback: Any) -> None:
        if os.path.isdir(lpath):
            await self._makedirs(rpath, exist_ok=True)
            return
        await refuse_brick(LocalTree(), os.fsdecode(lpath), VolumeTree(self._vol))
        with open(lpath, "rb") as source:
            size = os.fstat(source.fileno()).st_size
            callback.set_size(size)
            if size <= WHOLE_MAX and await self._made_whole(rpath, memoryview(data := source.read(WHOLE_MAX + 1))):
                callback.relative_update(len(data))
                return
            source.seek(0)
            here, there = os.fsdecode(lpath), self._strip_protocol(rpath)
            await refuse_second_way(os.fstat(source.fileno()), here, VolumeTree(self._vol), there)
            async with self._copying_to(rpath, size, mode) as target:
                while data := source.read(IO_BYTES_MAX):
                    await target.write(data)
                    callback.relative_update(len(data))

    @on_its_loop
    async def _get_file(self, rpath: str, lpath: Any, callback: Any = DEFAULT_CALLBACK, **kwargs: Any) -> None:
        async with self._copies.turn(("local", id(lpath) if isfilelike(lpath) else os.path.abspath(lpath))):
            await self._copy_out(self._seen(self._strip_protocol(rpath)), lpath, callback)

    async def _copy_out(self, rpath: str, lpath: Any, callback: Any) -> None:
        data = await self._small(rpath)
        if data is None:
            os.makedirs(lpath, exist_ok=True)
            return
        if not isfilelike(lpath):
            await refuse_brick(LocalTree(), os.fsdecode(lpath), VolumeTree(self._vol))
        if data:
            callback.set_size(len(data))
            with nullcontext(lpath) if isfilelike(lpath) else copying_to(lpath, len(data)) as target:
                target.write(data)
            callback.relative_update(len(data))
            return
        async with self._vol.open(self._strip_protocol(rpath)) as source:
            st = await source.stat()
            size = st.st_size
            if not isfilelike(lpath):
                await refuse_second_way(st, rpath, LocalTree(), os.fsdecode(lpath))
            callback.set_size(size)
            with nullcontext(lpath) if isfilelike(lpath) else copying_to(lpath, size) as target:
                while data := await source.read(IO_BYTES_MAX):
                    target.write(data)
                    callback.relative_update(len(data))

    @asynccontextmanager
    async def _copying_to(self, path: str, size: int, mode: str = "overwrite") -> AsyncIterator[File]:
        """A file that is written whole: now, or at the end of the transaction."""
        if mode not in ("create", "overwrite"):
            raise ValueError(f"invalid mode: {mode!r}; write 'create' or 'overwrite'")
        if (transaction := transaction_of(self)) is None:
            async with self._copying_now(path, size, mode) as file:
                yield file
            return
        held = Held(self._shared, self.volume, self._strip_protocol(path), "xb" if mode == "create" else "wb")
        with transaction.making(held):
            await held.check()
            async with self._copying_now(held.temp, size, "create") as file:
                yield file
            held.is_whole = True

    @asynccontextmanager
    async def _copying_now(self, path: str, size: int, mode: str) -> AsyncIterator[File]:
        """As `copying_to`, for a file of the volume."""
        path = self._strip_protocol(path)
        try:
            file, is_new = await made_or_removed(self._vol, self._opened_file(path, "xb"), path), True
        except FileExistsError:
            if mode == "create":
                raise
            await VolumeTree(self._vol).require_room(path, True, size)
            file, is_new = await self._opened_file(path, "wb"), False
        try:
            async with file:
                yield file
        except BaseException as error:
            if is_new:
                await remove_if_same(self._vol, file, path)
            else:
                error.add_note(f"{path} is left incomplete")
            raise

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: object = None,
        compression: str | None = None,
        **kwargs: Any,
    ) -> Any:
        """As that of every filesystem of fsspec. An argument that cannot be used is an error before the file is made or
        emptied."""
        kind = get_compression(path, compression)
        if "b" not in mode:
            encoded("", **{name: kwargs[name] for name in ("encoding", "errors", "newline") if name in kwargs})
        elif kind is not None:
            file = self.open(path, mode, block_size, cache_options, **kwargs)
            return closing_below(compr[kind](file, mode=mode[0]), file)
        return super().open(path, mode, block_size, cache_options, compression, **kwargs)

    def write_text(
        self,
        path: str,
        value: str,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        **kwargs: Any,
    ) -> int:
        """Replace the contents of a file, unless the text cannot be encoded."""
        encoded(value, encoding, errors, newline)
        return int(super().write_text(path, value, encoding, errors, newline, **kwargs))

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: object = None,
        **kwargs: Any,
    ) -> Any:
        """`block_size` is that of the buffer; 0: no buffer."""
        size = -1 if block_size is None else block_size
        if mode in ("r", "rb") and size:
            return Reader(self, self._seen(path), size)
        if "r" in mode:
            self._refuse_in_place(mode)
            return self.volume.open(self._seen(path), mode, buffering=size)
        if autocommit:
            return self._with_parents(path, lambda: self.volume.open(path, mode, buffering=size))
        return self._shared.run(lambda volume: self._uncommitted(volume, path, mode))

    def _uncommitted(self, volume: VolumeSync, path: str, mode: str) -> Uncommitted:
        held, transaction = Held(self._shared, volume, path, mode), transaction_of(self)
        if transaction is None:  # `autocommit=False`
            self.transaction.files.append(held)
            return Uncommitted(held, lambda: self._opened_file(held.temp, "xb"))
        transaction.refuse_if_stopped(path)
        transaction.add(held)
        file = Uncommitted(held, lambda: self._opened_file(held.temp, "xb"))
        try:
            transaction.refuse_if_stopped(path)  # another thread may have ended it meanwhile
        except OSError:
            held.discard()
            raise
        return file

    def _refuse_in_place(self, mode: str) -> None:
        if self._intrans and set(mode) & set("+wax"):
            raise OSError(errno.EOPNOTSUPP, f"{mode!r} changes a file at once, and a {IN_TRANSACTION}")

    async def open_async(self, path: str, mode: str = "rb", **kwargs: Any) -> StreamedFile:
        """An open file whose `read`, `write` and `close` are awaited."""
        return await self._streamed(path, mode)

    @on_its_loop
    async def _streamed(self, path: str, mode: str) -> StreamedFile:
        self._refuse_in_place(mode)
        path = self._seen(self._strip_protocol(path))
        return StreamedFile(self, await self._opened_file(path, mode), asyncio.get_running_loop())

    async def _opened_file(self, path: str, mode: str) -> File:
        """For coroutines on the loop of the volume. Directories above a new file are looked for only if it cannot be
        made."""
        vol, path = self._vol, self._strip_protocol(path)
        try:
            return await vol.open(path, mode)
        except FileNotFoundError:
            if not self.auto_mkdir or "r" in mode:
                raise
        await vol.makedirs(self._parent(path), exist_ok=True)
        return await vol.open(path, mode)

    def _with_parents(self, path: str, make: Callable[[], R]) -> R:
        """Make something at a path. If a directory above is missing, make that first."""
        try:
            return make()
        except FileNotFoundError:
            if not self.auto_mkdir:
                raise
        self.volume.makedirs(self._parent(path), exist_ok=True)
        return make()

    @on_its_loop
    async def _touch(self, path: str, truncate: bool = True, **kwargs: Any) -> None:
        if truncate and self._intrans:
            return await self._pipe_file(path, b"")
        async with await self._opened_file(path, "wb" if truncate else "ab"):
            pass
        await self._vol.utime(self._strip_protocol(path))
        return None


_volumes: dict[tuple[object, ...], SharedVolume] = {}
"""One for each process, spec and way to open it. A forked child finds none, and leaves those of its parent."""


def raise_unless_gone(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError | NotADirectoryError | PermissionError):
        raise error


def described(path: str, found: os.stat_result) -> Info:
    mode = found.st_mode
    return {
        "name": path,
        "size": found.st_size,
        "type": "directory" if S_ISDIR(mode) else "file" if S_ISREG(mode) else "other",
        "created": found.st_ctime,
        "islink": S_ISLNK(mode),
        **{name: getattr(found, f"st_{name}") for name in ("mode", "uid", "gid", "mtime", "ino", "nlink")},
    }
