"""What the checks share: error attribution, `CheckFailed`, building the stack under test, and shrinking."""

import errno
import logging
import os
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from traceback import extract_tb, format_exception, walk_tb
from types import FrameType
from typing import Protocol

from volgraph.graph import Graph, Translator, host
from volgraph.graph.link import check
lazy from volgraph.translators.storage.memory import Memory

# --- attributing a call or an error to a line of the program under test -----------------------------------------------
# Library frames are skipped, because they would mean little to the program's author.

_LIBRARY = sysconfig.get_path("stdlib")
_PACKAGES = sysconfig.get_path("purelib")
_INSTALLED = {"site-packages", "dist-packages"}


def is_user_frame(frame: FrameType) -> bool:
    """Return whether the frame is outside both the standard library and volgraph."""
    file = frame.f_code.co_filename
    if file.endswith((".pyx", ".pxi")):  # Cython's frames have relative paths, which hide that they are installed
        return False
    if file.startswith("<") or str(frame.f_globals.get("__name__")).partition(".")[0] == "volgraph":
        return False
    return not file.startswith(_LIBRARY) or file.startswith(_PACKAGES)


def innermost(frames: Iterable[FrameType]) -> FrameType | None:
    """Return the frame to report, given frames ordered from innermost to outermost.

    This is the first program frame that is not in an installed package such as pandas. A program that is itself
    installed, along with its tests, has no such frame, so its first frame in an installed package is used.
    """
    installed = None
    for frame in frames:
        if is_user_frame(frame):
            if not _INSTALLED.intersection(frame.f_code.co_filename.split(os.sep)):
                return frame
            installed = installed or frame
    return installed


def line_of(frame: FrameType) -> str:
    """Return the frame's location in the form `journal.py:12`."""
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def describe_error(error: BaseException) -> str:
    """Format the error with the program line where it occurred.

    If the error has no message, as with a plain `assert`, the source of that line is shown instead.
    """
    met = [frame for frame, _ in walk_tb(error.__traceback__) if not frame.f_locals.get("__tracebackhide__")]
    own = innermost(reversed(met))
    lines = extract_tb(error.__traceback__)
    at = next(line for line in reversed(lines) if own is None or line.filename == own.f_code.co_filename)
    text = "".join(c if c.isprintable() or c == "\n" else repr(c)[1:-1] for c in _message(error) or at.line or "")
    return f"{type(error).__name__}: {text} ({os.path.basename(at.filename)}:{at.lineno})"


def _message(error: BaseException) -> str:
    """Return the error's message without the values that pytest appends to an `assert`; the message explains them."""
    message = str(error)
    return message.partition("\nassert ")[0] if isinstance(error, AssertionError) else message


def innermost_error(error: Exception) -> Exception:
    """Unwrap an exception from the single-member exception groups that task groups put around it."""
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        for note_of_group in getattr(error, "__notes__", ()):
            error.exceptions[0].add_note(note_of_group)
        error = error.exceptions[0]
    return error


def first_error(error: BaseException) -> BaseException:
    """Return the first exception of a group, or the exception itself."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


# --- reporting a failure ----------------------------------------------------------------------------------------------


class Drawable(Protocol):
    """A diagram, whose `svg()` returns its text."""

    def svg(self) -> str: ...


class CheckFailed(AssertionError):
    """A check found a violation. `report` describes it. Pass `replay` to the same check to run only that case.

    `timeline` is the `Story` of a failed scene, or None. A notebook draws it, whether or not the error is caught.
    """

    __module__ = "volgraph.testing"  # the public import path, which tracebacks show
    _was_displayed = False

    def __init__(self, report: str, replay: str, call: str = "", timeline: Drawable | None = None) -> None:
        """`call` is Python source that reproduces the failure."""
        super().__init__(f"{report}\nreplay: {call or repr(replay)}")
        self.report = report
        self.replay = replay
        self.call = call
        self.timeline = timeline
        if timeline is not None:
            self._render_traceback_ = self._display  # IPython's hook for an uncaught exception

    def svg(self) -> str:
        """Return the timeline as an SVG image. Raise ValueError if there is none."""
        if self.timeline is None:
            raise ValueError("this failure has no timeline: only the scenes of check_consistency have one")
        return self.timeline.svg()

    def _repr_svg_(self) -> str | None:
        return None if self.timeline is None else self.svg()

    def _display(self) -> list[str]:
        if not self._was_displayed:  # IPython calls this again for its history
            self._was_displayed = True
            import_module("IPython.display").display({"image/svg+xml": self.svg()}, raw=True)
        return "".join(format_exception(type(self), self, None)).splitlines()

    def __reduce__(self) -> tuple[type[CheckFailed], tuple[str, str, str]]:
        return type(self), (self.report, self.replay, self.call)


def failure_types() -> tuple[type[BaseException], ...]:
    """Return the exceptions that fail a run. That of `pytest.fail` is not an `Exception`."""
    pytest = sys.modules.get("pytest")
    return (Exception,) if pytest is None else (Exception, pytest.fail.Exception)


def replay_call(check: str, replay: str, seed: int = 0) -> str:
    """Return the call that replays a case, with `...` for the caller's other arguments."""
    return f"{check}(..., {f'seed={seed}, ' if seed else ''}replay={replay!r})"


def split_replay(replay: str, stages: Sequence[str]) -> tuple[str, str]:
    """Return the stage with which a replay starts, and its case. Without a case, the whole stage runs."""
    __tracebackhide__ = True
    stage, _, case = (part.strip() for part in replay.partition(":"))
    if replay and stage not in stages:
        raise ValueError(f"replay: {replay!r:.80} does not start with a stage: {', '.join(stages)}")
    return stage, case


def with_left_out(summary: str, left_out: Mapping[str, str]) -> str:
    """Return the text of a check's result."""
    return "\n".join(filter(None, [summary, *(f"skipped {name}: {reason}" for name, reason in left_out.items())]))


@contextmanager
def quiet() -> Iterator[None]:
    """Suppress the translators' log of lost connections, which Python prints if no handler is configured."""
    nothing = logging.NullHandler()
    logging.getLogger("volgraph").addHandler(nothing)
    try:
        yield
    finally:
        logging.getLogger("volgraph").removeHandler(nothing)


@contextmanager
def log_level(default: int) -> Iterator[None]:
    """Keep the warnings about injected faults out of pytest's report too, unless the user has set the log's level."""
    logger = logging.getLogger("volgraph")
    level = logger.level
    logger.setLevel(level or default)
    try:
        yield
    finally:
        logger.setLevel(level)


def shrink[Piece](pieces: list[Piece], still_fails: Callable[[list[Piece]], bool]) -> None:
    """Remove as many pieces as possible while `still_fails` reports that the remainder fails."""
    length = len(pieces)
    while length:
        at = 0
        while at < len(pieces):
            left = pieces[:at] + pieces[at + length :]
            if still_fails(left):
                pieces = left
            else:
                at += length
        length //= 2


# --- deliberate refusals ----------------------------------------------------------------------------------------------

POLICY_ERRORS = (errno.EPERM, errno.EACCES, errno.EROFS, errno.EDQUOT, errno.EFBIG)


def errnos_of(allowed_errors: Iterable[int]) -> frozenset[int]:
    """Validate the argument `allowed_errors`."""
    __tracebackhide__ = True
    if not isinstance(allowed_errors, Iterable) or not (codes := frozenset(allowed_errors)) <= host.errorcode.keys():
        raise TypeError(f"allowed_errors must be a list of errnos, such as [errno.EPERM], not {allowed_errors!r}")
    return frozenset(host.SYNONYMS.get(code, code) for code in codes)


def refusal_hints(codes: Sequence[int | None]) -> list[str]:
    """Return a hint if most of the errnos that failed a check are typical of a policy."""
    names = [f"errno.{host.errorcode[code]}" for code in codes if code and code in POLICY_ERRORS]
    if 2 * len(names) <= len(codes):
        return []
    return [f"hint: if the refusal is deliberate, pass allowed_errors=[{', '.join(sorted({*names}))}]"]


# --- building the stack under test ------------------------------------------------------------------------------------

type Factory = Callable[[Translator], Translator]
"""Builds the translator under test over a child."""
type Brick = Callable[[], Translator]
"""Returns a new, empty brick."""


def made_by[Below](factory: Callable[[Below], Translator], below: Below) -> Translator:
    """Return `factory(below)`, or raise `TypeError` if that is not a translator.

    Without this check, the eventual failure would not point to the factory.
    """
    __tracebackhide__ = True
    top = factory(below)
    if isinstance(top, Translator):
        return top
    kind = type(top).__name__
    if hasattr(top, "put"):
        raise TypeError(f"{kind} is not a translator: pass a class with put() and get() as store={kind}")
    raise TypeError(f"the factory must return a translator, not {top!r}: lambda disk: Meter('meter', [disk])")


def validate_stack(top: Translator) -> None:
    """Raise the `SpecError` with which `volgraph.open` would refuse a stack. This instance cannot be opened later."""
    __tracebackhide__ = True
    check(Graph(top))


def own_paths(without: Iterable[str]) -> frozenset[str]:
    """Return the keys of the argument `without` that name entries which the translator keeps in the root."""
    return frozenset(key for key in without if key.rfind("/") == 0)


def memory_brick() -> Translator:
    """Return an empty `Memory` brick."""
    return Memory("brick")


def stack_of(factory: Factory | None, brick: Brick) -> Translator:
    """Return `factory(brick())`, or the brick alone if there is no factory."""
    __tracebackhide__ = True
    if not isinstance(below := brick(), Translator):
        raise TypeError(f"brick must return a translator, not {below!r}: lambda: Memory('brick')")
    return below if factory is None else made_by(factory, below)
