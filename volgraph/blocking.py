"""Descriptors that expose async methods to threads without an event loop."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")
A = TypeVar("A", contravariant=True)


class Blocking:
    """The base class of blocking wrappers around an async object."""

    _wrapped: Any

    def _wait(self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run an async function on the object's event loop, and return its result."""
        raise NotImplementedError


class blocking(Generic[A, P, R]):
    """A method that calls `method` on the wrapped object and waits for the result."""

    def __init__(self, method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]]) -> None:
        self._method = method

    def __get__(self, owner: Blocking, kind: type | None = None) -> Callable[P, R]:
        @functools.wraps(self._method)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            return owner._wait(self._method, owner._wrapped, *args, **kwargs)

        return call


class _Leaving(Exception):
    """Stands in for a callback's `SystemExit` or `KeyboardInterrupt`, which would stop the event loop."""


class calling_back(blocking[A, P, R]):
    """Like `blocking`, for a method that takes callbacks. A `sys.exit` in one aborts the call, not the volume."""

    def __get__(self, owner: Blocking, kind: type | None = None) -> Callable[P, R]:
        waiting: Callable[..., R] = super().__get__(owner, kind)

        @functools.wraps(self._method)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            leaving: list[BaseException] = []
            guard = functools.partial(_guarded, leaving)
            try:
                answer = waiting(*map(guard, args), **{name: guard(value) for name, value in kwargs.items()})
            except Exception:
                if not leaving:
                    raise
            if leaving:
                raise leaving[0]
            return answer

        return call


def _guarded(leaving: list[BaseException], argument: object) -> object:
    if not callable(argument):
        return argument

    def callback(*args: object) -> object:
        try:
            return argument(*args)
        except (SystemExit, KeyboardInterrupt) as error:
            leaving.append(error)
            raise _Leaving from None

    return callback


class Steps(Iterator[R]):
    """An iterator that is also a closing context manager, like the result of `os.scandir`."""

    def __init__(self, steps: Generator[R, None, None]) -> None:
        self._steps = steps
        self.close = steps.close

    def __iter__(self) -> Iterator[R]:
        return self._steps

    def __next__(self) -> R:
        return next(self._steps)

    def __enter__(self) -> Steps[R]:
        return self

    def __exit__(self, *ignored: object) -> None:
        self.close()


class iterating(Generic[A, P, R]):
    """A method that turns the async generator `method` into a blocking iterator."""

    def __init__(self, method: Callable[Concatenate[A, P], AsyncIterator[R]]) -> None:
        self._method = method

    def __get__(self, owner: Blocking, kind: type | None = None) -> Callable[P, Steps[R]]:
        def each(*args: P.args, **kwargs: P.kwargs) -> Generator[R, None, None]:
            steps = [self._method(owner._wrapped, *args, **kwargs)]

            async def step() -> R | None:
                value = await anext(steps[0], None)
                if value is None:
                    # Drop the generator on the loop. Its finalizer runs Python code, which in the other thread could
                    # swallow a KeyboardInterrupt.
                    steps.clear()
                return value

            while (value := owner._wait(step)) is not None:
                yield value

        @functools.wraps(self._method)
        def call(*args: P.args, **kwargs: P.kwargs) -> Steps[R]:
            return Steps(each(*args, **kwargs))

        return call


class entering(Generic[A, P, R]):
    """A method that turns the async context manager from `method` into a blocking one."""

    def __init__(self, method: Callable[Concatenate[A, P], AbstractAsyncContextManager[R]]) -> None:
        self._method = method

    def __get__(self, owner: Blocking, kind: type | None = None) -> Callable[P, AbstractContextManager[R]]:
        @functools.wraps(self._method)
        @contextmanager
        def entered(*args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
            inner = self._method(owner._wrapped, *args, **kwargs)
            value = owner._wait(inner.__aenter__)
            try:
                yield value
            finally:
                owner._wait(inner.__aexit__, None, None, None)

        return entered
