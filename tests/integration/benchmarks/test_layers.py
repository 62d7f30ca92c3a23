"""`python -m benchmarks.layers` profiles an operation by layer, and counts its system calls exactly."""

import pytest

from benchmarks.layers import OPERATIONS, WARM_UP, main


def test_profile_breaks_down_every_operation_by_layer(capsys: pytest.CaptureFixture[str]) -> None:
    main([*OPERATIONS, "--files", "2", "--turns", "1"])

    printed = capsys.readouterr().out
    tables = [table.splitlines() for table in printed.split("\n\n")]
    assert [table[0].partition(",")[0] for table in tables] == list(OPERATIONS.values())
    for table in tables:
        assert [line[:24].strip() for line in table[2:-1]] == [
            "Volume API",
            "graph",
            "storage/posix",
            "cluster/afr",
            "system calls",
            "event loop and others",
        ]


def test_profile_counts_system_calls_per_operation(capsys: pytest.CaptureFixture[str]) -> None:
    """On each of two bricks a create links the name and the index entry, and writes the data and two stamps."""
    main(["create", "--files", str(WARM_UP), "--turns", "1"])

    calls = capsys.readouterr().out.splitlines()[-1].partition(": ")[2].split(", ")
    assert {"link 4", "pwrite 6", "open 2", "close 2"} <= set(calls)
