"""Run a `volgraph` command in the test's own process."""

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
