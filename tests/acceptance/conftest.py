"""`run` carries out a command in this process, and returns its status and all that it has printed."""

from collections.abc import Callable

import pytest

from volgraph.command import main

Run = Callable[..., tuple[int, str]]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    def status_and_words(*words: str) -> tuple[int, str]:
        capsys.readouterr()
        status = main(list(words))
        return status, "".join(capsys.readouterr())

    return status_and_words
