"""`open(path, "wb")` of an existing file: the new contents are staged, and replace the old ones on `close`."""

import errno
import sys
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any

from volgraph.graph.logs import get_logger

from ..sync.connection import Connection
from ..sync.file import FileSync
from ..vfs.file import IO_BYTES_MAX, File, Mode
from ..vfs.front import note_possible_change
from ..vfs.in_place import InPlaceOnly
from ..vfs.put import OVERWRITE, Upload
from ..volume import Volume

log = get_logger()


async def open_to_replace(volume: Volume, path: str, mode: str) -> File:
    """Open a file in mode `w` or `w+`. Return a `ReplacingFile`, unless it is new or must be written in place."""
    parsed = Mode.parse(mode)
    if (file := await volume._open_if_new(path, parsed)) is not None:
        file._is_shared = True
        return file
    upload = Upload(volume, path, policy=OVERWRITE)
    try:
        async with upload.aborting():
            file = await upload.open(parsed, kind=ReplacingFile)
            assert isinstance(file, ReplacingFile)
            file.commit_on_close(upload)
            return file
    except InPlaceOnly as reason:
        log.info("writing %r in place: %s", path, str(reason))
    return await volume.open(path, mode)


class ReplacingFile(File):
    """The temporary file of an upload. `close` commits it, unless it is abandoned or a write has failed."""

    _upload: Upload | None = None
    """None unless the application has the file. Before and after that, the upload closes it like any other."""
    is_abandoned = False
    write_errno: int | None = None
    """Set if a change has failed or was interrupted, so that the file may have a gap."""

    def commit_on_close(self, upload: Upload) -> None:
        async def make_durable() -> None:
            upload.make_durable()

        self._upload, self._sync_entry = upload, make_durable  # who syncs the data wants it to survive a power loss

    async def _wind_change(self, name: str, *args: Any) -> Any:
        try:
            return await super()._wind_change(name, *args)
        except BaseException as error:
            self.write_errno = getattr(error, "errno", None) or errno.EINTR
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            await self.close()
        elif (upload := self._take_upload()) is not None:
            await upload.discard(error)

    async def close(self) -> None:
        if (upload := self._take_upload()) is None:
            await super().close()
        elif self.is_abandoned:
            await upload.discard()
        else:
            async with upload.aborting():
                await self._commit(upload)

    def _take_upload(self) -> Upload | None:
        upload, self._upload, self._sync_entry = self._upload, None, None
        return upload

    async def _commit(self, upload: Upload) -> None:
        if self._is_busy:
            await self._wait_for_earlier_calls()
        if self.write_errno is not None:
            raise OSError(self.write_errno, "not replaced, because a write has failed", self._caller.named(self.name))
        try:
            await upload.recheck()
            await upload.commit()
        except InPlaceOnly as reason:
            log.info("writing %r in place: %s", self.name, str(reason))
            await self._copy_in_place(upload)
            await upload.discard()

    async def _copy_in_place(self, upload: Upload) -> None:
        async with await upload.open_staged() as source, await upload.open_target() as target:
            try:
                while data := await source.read(IO_BYTES_MAX):
                    await target.write(data)
                if upload.waits_for_directory:
                    await target.fsync()
            except OSError as error:
                note_possible_change(error)
                error.add_note(f"{self.name!s} is left incomplete")
                raise


class ReplacingFileSync(FileSync):
    """A blocking `ReplacingFile`, which is abandoned if an exception has ended its writer.

    Text and compression layers, fsspec's `OpenFile` and pandas all just call `close` then. So the sign is an exception
    that is being handled, and was not when the file was opened.
    """

    _wrapped: ReplacingFile
    _owner: Connection
    _interrupt: BaseException | None = None
    """The Ctrl-C or exit that has ended a call. A buffer hides it while it closes this file."""

    def __init__(self, file: ReplacingFile, connection: Connection, in_use_by: Callable[[object], Callable[[], None]]):
        super().__init__(file, connection)
        self._earlier_errors = sys.exception(), getattr(sys, "last_exc", None)
        self._leave = in_use_by(self)  # the commit outlasts the open file

    def _wait[**P, R](self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return super()._wait(function, *args, **kwargs)
        except (KeyboardInterrupt, SystemExit) as error:
            self._interrupt = error
            raise

    def close(self) -> None:
        is_dropped = self._left_behind is not None  # it is committed, as its data would have been written in place
        if self.closed or self._owner.is_inherited or is_dropped:
            super().close()
            return
        file, interrupt = self._wrapped, self._interrupt
        if interrupt is None and self._was_interrupted:  # by another exception, such as a signal handler's
            file.write_errno = errno.EINTR
        cause = self._if_new(sys.exception()) or interrupt
        file.is_abandoned = cause is not None or self._has_process_failed()
        try:
            super().close()
        finally:
            self._earlier_errors, self._interrupt = (None, None), None
            self._leave()
        if file.is_abandoned:
            log.warning("%r keeps its old contents, because an exception has ended its writer", self.name)
        knows_failure = file.write_errno is not None and cause is not interrupt  # a write has raised its error
        if cause is not None and not knows_failure:
            # An `except` clause that closes the file must not continue as if it had been stored.
            cause.add_note(f"{self.name!s} keeps its old contents, because it was closed during this exception")
            raise cause

    def _has_process_failed(self) -> bool:
        """Return whether the volume is closing after an uncaught exception, which is no longer being handled."""
        return self._owner.closed and self._if_new(getattr(sys, "last_exc", None)) is not None

    def _if_new(self, error: BaseException | None) -> BaseException | None:
        return None if id(error) in map(id, self._earlier_errors) else error
