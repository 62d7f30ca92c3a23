"""A bucket of S3, Google Cloud Storage or Azure as a target, through obstore.

obstore's async calls need asyncio, so its blocking calls run on threads. It is imported on first use.
"""

from __future__ import annotations

import errno
import os
import queue
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, TypeVar

import attrs

from volgraph.graph import ReplyFuture, Translator
from volgraph.graph.status import Code, Remedy, refusal

from .target import PIECE_BYTES, KeyRefused, Metadata, Sink, Source, Target

R = TypeVar("R")

PART_BYTES = 8 << 20
"""The largest object that is sent in one request, and the smallest part of a larger one."""
PARTS_MAX = 9000
COPY_BYTES_MAX = 5 * 10**9
THREADS = 32
REQUEST_SECONDS, TRANSFER_SECONDS = 60, 900
"""The time limits of a request without and with file contents. A part must get through a slow uplink."""

# --- credentials ------------------------------------------------------------------------------------------------------


class Cloud(NamedTuple):
    variables: Mapping[str, str]
    """obstore's configuration key for each variable of the environment or the credentials file."""
    logins: Sequence[Sequence[str]]
    """The sets of variables that suffice. With none of them, obstore would ask the metadata service."""
    endpoint_key: str = "endpoint"


_AZURE_APPLICATION = ("AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET", "AZURE_TENANT_ID")
CLOUDS = {
    "s3": Cloud(
        {
            "AWS_ACCESS_KEY_ID": "access_key_id",
            "AWS_SECRET_ACCESS_KEY": "secret_access_key",
            "AWS_SESSION_TOKEN": "session_token",
        },
        [("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")],
    ),
    "gs": Cloud(
        {"GOOGLE_SERVICE_ACCOUNT": "service_account", "GOOGLE_APPLICATION_CREDENTIALS": "application_credentials"},
        [("GOOGLE_SERVICE_ACCOUNT",), ("GOOGLE_APPLICATION_CREDENTIALS",)],
        "base_url",
    ),
    "az": Cloud(
        {
            "AZURE_STORAGE_ACCOUNT_NAME": "account_name",
            "AZURE_STORAGE_ACCOUNT_KEY": "account_key",
            "AZURE_STORAGE_SAS_KEY": "sas_key",
            **{name: name.removeprefix("AZURE_").lower() for name in _AZURE_APPLICATION},
        },
        [
            ("AZURE_STORAGE_ACCOUNT_NAME", *login)
            for login in (("AZURE_STORAGE_ACCOUNT_KEY",), ("AZURE_STORAGE_SAS_KEY",), _AZURE_APPLICATION)
        ],
    ),
}
URL = re.compile(rf"({'|'.join(CLOUDS)})://([A-Za-z0-9][A-Za-z0-9._-]*)((?:/(?!\.\.?(?:/|$))[^/\\?#\x00-\x1f]+)*)/?")
PREFIX_BYTES_MAX = 120
"""With a path of 900 bytes, a key stays below the clouds' limit of 1,024."""
CREDENTIALS_BYTES_MAX = 1 << 16


def read_credentials(path: str) -> dict[str, str]:
    """Read `NAME=VALUE` lines, the default profile of an AWS credentials file, or Google's service account key."""
    try:
        with open(path, "rb") as file:
            text = file.read(CREDENTIALS_BYTES_MAX).decode("utf-8-sig", errors="replace")
    except OSError as error:
        message = f"cannot read the credentials file {path}: {error.strerror}"
        raise refusal(error.errno or errno.EIO, message, cause=Code.MISCONFIGURED) from None
    if text.lstrip().startswith("{"):
        return {"GOOGLE_SERVICE_ACCOUNT": path}
    found, profile = dict[str, str](), "[default]"
    for line in map(str.strip, text.splitlines()):
        name, equals, value = line.removeprefix("export ").partition("=")
        if line.startswith("["):
            profile = line
        elif equals and profile == "[default]":
            found[name.strip().upper()] = value.strip().strip("\"'")
    return found


@attrs.frozen
class BucketSettings:
    url: str
    endpoint: str | None = None
    region: str | None = None
    credentials_file: str | None = None
    instance_credentials: bool = False

    @property
    def cloud(self) -> Cloud:
        return CLOUDS[self.url.partition(":")[0]]

    def credentials(self) -> dict[str, str]:
        """Return obstore's configuration for logging in. Raise EACCES if it would have to ask the metadata service."""
        given = read_credentials(self.credentials_file) if self.credentials_file else os.environ
        if not self.instance_credentials and not any(all(map(given.get, login)) for login in self.cloud.logins):
            where = self.credentials_file or "the environment or a credentials-file"
            raise refusal(
                errno.EACCES,
                f"no credentials for {self.url}",
                Remedy(f"set {' and '.join(self.cloud.logins[0])} in {where}"),
                Remedy("to use the role of this cloud machine, add: option instance-credentials on"),
                cause=Code.MISCONFIGURED,
            )
        return {key: given[name] for name, key in self.cloud.variables.items() if given.get(name)}


def open_store(settings: BucketSettings, credentials: Mapping[str, str], timeout: float) -> Any:
    """Construct an obstore store. This sends no request."""
    from obstore import store

    parts = URL.fullmatch(settings.url)
    assert parts is not None
    scheme, bucket, prefix = parts.groups()
    config = {
        **credentials,
        settings.cloud.endpoint_key: settings.endpoint,
        "region": scheme == "s3" and settings.region,
    }
    client: dict[str, object] = {"timeout": timedelta(seconds=timeout), "connect_timeout": timedelta(seconds=10)}
    if settings.endpoint and settings.endpoint.startswith("http:"):
        client["allow_http"] = True
    cls: Any = {"s3": store.S3Store, "gs": store.GCSStore, "az": store.AzureStore}[scheme]
    return cls(
        bucket,
        prefix=prefix.strip("/") or None,
        config={key: value for key, value in config.items() if value},
        client_options=client,
        retry_config={"max_retries": 4, "retry_timeout": timedelta(seconds=30)},
    )


# --- requests ---------------------------------------------------------------------------------------------------------

ERRNOS = {
    "AlreadyExistsError": errno.EEXIST,
    "PreconditionError": errno.EEXIST,
    "NotFoundError": errno.ENOENT,
    "FileNotFoundError": errno.ENOENT,
    "PermissionDeniedError": errno.EACCES,
    "UnauthenticatedError": errno.EACCES,
}
"""The errno for each of obstore's exceptions, by class name. Any other is EINVAL for the statuses 400 and 500,
by which servers reject a key, and EIO otherwise."""


def _as_oserror(error: Exception, secrets: Sequence[str]) -> OSError:
    """Summarize an error of obstore. Its text can quote the request and the reply, with keys and signatures."""
    text = str(error)
    for secret in secrets:
        text = text.replace(secret, "***")
    status = re.search(r"status code: (\d{3}[A-Za-z ]*)", text)
    code = re.search(r"<Code>(\w{1,60})</Code>", text)
    causes = re.findall(r'message: "([^"]{1,100})"|(TimedOut|InvalidCertificate)', text)
    if status:
        summary = status[1].strip() + (f" ({code[1]})" if code else "")
    else:
        summary = "".join(causes[-1]) if causes else re.sub(r"\?\S+", "", text.partition("\n")[0])[:200]
    is_rejected = status is not None and status[1].startswith(("400", "500"))
    return OSError(ERRNOS.get(type(error).__name__, errno.EINVAL if is_rejected else errno.EIO), summary)


class _Pipe:
    """Hands the pieces of one object from the event loop to the thread that uploads them."""

    def __init__(self) -> None:
        self.pieces: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        """Empty bytes end the object, and None aborts it."""
        self.space = threading.Semaphore(0)

    def __iter__(self) -> Iterator[bytes]:
        while piece := self.pieces.get():
            self.space.release()
            yield piece
        if piece is None:
            raise InterruptedError("the upload is aborted")


class BucketTarget(Target):
    concurrency = 16

    def __init__(self, settings: BucketSettings, owner: Translator) -> None:
        self._settings, self._tasks = settings, owner.tasks
        self._threads = owner.seams.blocking.alone(THREADS)
        self._credentials: dict[str, str] | None = None
        self._store: Any = None
        self._slow_store: Any = None
        self._in_flight: set[ReplyFuture[Any]] = set()

    def close(self) -> None:
        self._threads.close()

    async def _connect(self) -> None:
        """Read the credentials, which may have been replaced."""
        credentials = self._settings.credentials()
        if credentials != self._credentials:
            open_with = partial(open_store, self._settings, credentials)
            stores = self._start(lambda: (open_with(REQUEST_SECONDS), open_with(TRANSFER_SECONDS)), credentials)
            self._store, self._slow_store = await stores
            self._credentials = credentials

    def _start(self, request: Callable[[], R], credentials: Mapping[str, str] | None = None) -> ReplyFuture[R]:
        secrets = list((credentials or self._credentials or {}).values())

        def run() -> R:
            try:
                return request()
            except Exception as error:
                raise _as_oserror(error, secrets) from None

        reply = self._tasks.coming(self._threads.run(run))
        self._in_flight.add(reply)
        reply.when_settled(lambda: self._in_flight.discard(reply))
        return reply

    async def list(self, prefix: str, visit: Callable[[str, str], object]) -> None:
        await self._connect()
        for abandoned in tuple(self._in_flight) if not prefix else ():  # it could change an object after the listing
            with suppress(OSError):
                await abandoned
        pages = await self._start(lambda: iter(self._store.list(prefix or None, chunk_size=500)))
        while page := await self._start(lambda: next(pages, None)):
            for each in page:
                visit(each["path"], _etag(each))

    async def get(self, key: str, sink: Sink | None) -> Metadata:
        reply = await self._start(
            partial(self._store.get, key, options={"head": True})
            if sink is None
            else partial(self._slow_store.get, key)
        )
        metadata = dict(reply.attributes)
        if sink is not None:
            pieces = reply.stream(PIECE_BYTES)
            while (piece := await self._start(lambda: next(pieces, None))) is not None:
                await sink(bytes(piece))
        return metadata

    async def put(self, key: str, source: Source, size: int, metadata: Metadata) -> str:
        upload = partial(self._slow_store.put, key, attributes=dict(metadata))
        pieces, length = list[bytes](), 0
        while length <= PART_BYTES and (piece := await source()):
            pieces.append(piece)
            length += len(piece)
        first = b"".join(pieces)
        pieces.clear()
        if length <= PART_BYTES:
            return await self._written(key, self._start(partial(upload, first, use_multipart=False)))
        pipe = _Pipe()
        reply = self._start(
            partial(upload, iter(pipe), chunk_size=max(PART_BYTES, size // PARTS_MAX), max_concurrency=2)
        )
        reply.when_settled(pipe.space.release)
        try:
            while first and not reply.settled:
                pipe.pieces.put(first)
                await self._threads.run(pipe.space.acquire)
                first = await source()
            pipe.pieces.put(b"")
        finally:
            pipe.pieces.put(None)  # read only if the end was not reached
        return await self._written(key, reply)

    async def create(self, key: str, data: bytes) -> str:
        try:
            return _etag(await self._start(partial(self._slow_store.put, key, data, mode="create")))
        except FileExistsError:  # obstore repeats a request whose reply was lost, and then finds its own object
            reply = await self._start(partial(self._slow_store.get, key))
            meta = reply.meta
            if meta["size"] != len(data) or bytes(await self._start(reply.bytes)) != data:
                raise
            return _etag(meta)

    async def copy(self, old: str, new: str, size: int) -> str:
        if size > COPY_BYTES_MAX:
            raise KeyRefused(errno.EFBIG, os.strerror(errno.EFBIG), new)
        return await self._written(new, self._start(lambda: self._slow_store.copy(old, new) or self._store.head(new)))

    async def _written(self, key: str, reply: ReplyFuture[Any]) -> str:
        try:
            return _etag(await reply)
        except OSError as error:
            if error.errno in (errno.EINVAL, errno.EEXIST, errno.EACCES):  # as for a key that was a directory
                raise KeyRefused(error.errno, error.strerror, key) from None
            raise

    async def delete(self, keys: Sequence[str]) -> None:
        try:
            await self._start(partial(self._store.delete, [*keys]))
        except FileNotFoundError:  # only S3 counts an absent object as deleted, and continues with the others
            for key in keys:
                with suppress(FileNotFoundError):
                    await self._start(partial(self._store.delete, key))


def _etag(reply: Mapping[str, Any]) -> str:
    return str(reply["e_tag"]).strip('"')
