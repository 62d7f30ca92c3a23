"""Human-readable output: drawn with rich on a terminal if that is installed, otherwise plain text."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec

from volgraph.graph.render import ASCII, Strokes
from volgraph.volspec.errors import printable

from ..shell_words import quoted

NODE_MATTERS = (errno.ENOTCONN, errno.EIO, errno.ENOSPC)
"""Errors that are printed with the node that raised them, so that the user knows where to look."""


def name_of(name: str, literal: bool = False) -> str:
    """Format a file name for output.

    On a terminal it is quoted as by GNU ls, so that control characters are not interpreted. With `literal`, or if
    stdout is not a terminal, it is unchanged.
    """
    return quoted(name) if sys.stdout.isatty() and not literal else name


def describe(error: OSError) -> str:
    """Format an error as one line: `mirror.vol:/a: No such file or directory`."""
    text = error.strerror or str(error) or type(error).__name__
    if text.startswith(of_sockets := os.strerror(errno.ENOTCONN)):  # the reason may follow
        text = "it cannot be reached now" + text.removeprefix(of_sockets)
    elif text == os.strerror(errno.E2BIG):  # "Argument list too long"
        text = "its extended attributes are too large for the file system"
    names = [os.fsdecode(name) for name in (error.filename, error.filename2) if isinstance(name, str | bytes)]
    if names:
        text = f"{' -> '.join(names)}: {text}"
    notes: list[str] = getattr(error, "__notes__", [])
    if error.errno not in NODE_MATTERS:
        notes = [note for note in notes if not note.startswith("from ")]
    text += "".join(f" ({note})" for note in notes)
    return printable(text)


def complain(error: OSError) -> None:
    print(f"volgraph: {describe(error)}", file=sys.stderr)


def watched() -> bool:
    """Return whether the output is a terminal and rich is installed."""
    return sys.stdout.isatty() and sys.stderr.isatty() and find_spec("rich") is not None


def strokes() -> Strokes:
    return Strokes() if (sys.stdout.encoding or "").lower().startswith("utf") else ASCII


def table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    if watched():
        from rich import box
        from rich.console import Console
        from rich.table import Table
        from rich.text import Text

        drawn = Table(*headers, box=box.SIMPLE_HEAD, header_style="bold")
        for row in rows:
            drawn.add_row(*(Text(cell) for cell in row))
        Console().print(drawn)
        return
    widths = [max(len(line[column]) for line in (headers, *rows)) for column in range(len(headers) - 1)]
    for line in (headers, *rows):
        print(*(cell.ljust(width) for cell, width in zip(line, widths, strict=False)), line[-1], sep="  ")


@contextmanager
def progress(title: str, total: int | None = None) -> Iterator[Callable[[str, int], None]]:
    """Show a progress bar on a terminal. `total` is the number of bytes, if known.

    Yield a function to call with each path and the bytes copied since the previous call.
    """
    if not watched():
        yield lambda path, size: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, SpinnerColumn, TextColumn, TransferSpeedColumn

    columns = (SpinnerColumn(), TextColumn("{task.description}", markup=False), BarColumn(), DownloadColumn())
    with Progress(*columns, TransferSpeedColumn(), console=Console(stderr=True), transient=True) as shown:
        task = shown.add_task(printable(title), total=total)
        names, last = 0, ""

        def step(path: str, size: int) -> None:
            nonlocal names, last
            names, last = names + (path != last), path
            shown.update(task, advance=size, description=printable(f"{title}: {names} name{'' if names == 1 else 's'}"))

        yield step


@contextmanager
def at_work(title: str, elsewhere: Callable[[str], None] = lambda text: None) -> Iterator[Callable[[str], None]]:
    """Show a spinner, a status text and the elapsed time on a terminal.

    Yield a function that sets the text. Without a terminal, yield `elsewhere` instead.
    """
    if not watched():
        yield elsewhere
        return
    from rich.console import Console
    from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

    columns = (SpinnerColumn(), TextColumn("{task.description}", markup=False), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as shown:
        task = shown.add_task(printable(title), total=None)
        yield lambda text: shown.update(task, description=printable(f"{title}: {text}"))
