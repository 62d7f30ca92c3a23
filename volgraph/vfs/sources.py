"""The data of a `put`, as a sequence of buffers: from bytes, a binary file object or a stream."""

import io
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Iterable, Iterator
from contextlib import closing
from inspect import isawaitable, iscoroutinefunction
from typing import Any, Protocol, TypeGuard, cast

from volgraph.graph import Buffer
from volgraph.graph.runtime.seams import Blocking

from .file import IO_BYTES_MAX, octets


class Readable(Protocol):
    """An object whose `read(size)` returns bytes, such as a binary file."""

    def read(self, size: int, /) -> Buffer: ...


class AsyncReadable(Protocol):
    """An object whose `await read(size)` returns bytes."""

    def read(self, size: int, /) -> Awaitable[Buffer]: ...


type Source = Buffer | Readable | Iterable[Buffer]
type AsyncSource = Source | AsyncReadable | AsyncIterable[Buffer]


def is_buffer(data: Any) -> TypeGuard[Buffer]:
    try:
        memoryview(data).release()
    except TypeError:
        return False
    return True


def pieces(data: Any) -> Iterator[Buffer]:
    """Return an iterator that has read nothing yet. A file is read in blocks, since a line may have any length."""
    if is_buffer(data) or isinstance(data, str):
        return iter([octets(cast(Buffer, data))])  # that refuses a str, with a hint
    if isinstance(data, io.TextIOBase):
        raise TypeError("a binary file is required: open it with mode 'rb'")
    if hasattr(data, "read") and not iscoroutinefunction(data.read):
        return iter(lambda: data.read(IO_BYTES_MAX), b"")
    if isinstance(data, Iterable):
        return iter(data)
    raise TypeError(f"bytes, a binary file or an iterable of bytes is required, not {type(data).__name__}")


def async_pieces(data: Any, blocking: Blocking) -> AsyncGenerator[Buffer]:
    """Like `pieces`, also for async files and iterables."""
    if hasattr(data, "read") and not is_buffer(data) and not isinstance(data, io.BytesIO | io.TextIOBase):
        return _read_file(data, blocking)
    return _iterate(data if isinstance(data, AsyncIterable) else pieces(data))


async def _iterate(data: AsyncIterable[Buffer] | Iterable[Buffer]) -> AsyncGenerator[Buffer]:
    if isinstance(data, AsyncIterable):
        async for piece in data:
            yield piece
    else:
        for piece in data:
            yield piece


async def _read_file(file: Any, blocking: Blocking) -> AsyncGenerator[Buffer]:
    """A blocking file gets a thread of its own: a silent pipe must not delay the event loop or the bricks."""
    with closing(blocking.alone(1)) as thread:
        while True:
            is_async = iscoroutinefunction(file.read)
            result = file.read(IO_BYTES_MAX) if is_async else await thread.run(file.read, IO_BYTES_MAX)
            if not (piece := octets(await result if isawaitable(result) else result)):
                return
            yield piece
