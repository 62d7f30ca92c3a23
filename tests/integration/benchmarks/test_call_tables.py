"""The tables `local` and `put` give all systems the same turns, and name the peers that did not run."""

import tempfile
from collections import defaultdict
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from benchmarks import calls, systems
from benchmarks.deployed.client import Request
from benchmarks.measure import QUICK, Series
from tests.support.benchmarks import check_headlines
from tests.support.cases import nightly
from tests.support.gluster.real_gluster import Missing


@pytest.mark.parametrize(("name", "count"), [("local", 2 * 16 * 2), nightly("put", 5 * 4 + 5 * 3)])
def test_table_times_volgraph_and_the_floor_without_other_peers(tmp_path, monkeypatch, name, count):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    for peer in ("LocalGluster", "GlusterVolume", "Minio", "loop_image"):
        monkeypatch.setattr(calls, peer, Mock(side_effect=Missing(peer)))
    (table,) = getattr(calls, name)(QUICK)

    rows = {row.name: row for row in table.rows}
    assert len(rows) == count
    check_headlines({name: rows}, (name,))
    for row in table.rows:
        assert row.not_run.startswith("Minio" if "MinIO" in row.name else ("LocalGluster", "GlusterVolume"))
        assert row.name.endswith("(MinIO)") or min(row.ours.wall) > 0
    # The CPU clock of another process advances only at a tick or a context switch, so a short call may count as 0.
    assert sum(sum(row.ours.cpu) for row in table.rows if not row.name.endswith("(MinIO)")) > 0
    assert not any(tmp_path.iterdir())


def test_each_step_runs_on_all_systems_in_rotating_order_and_the_first_turn_is_dropped():
    order = []

    def system(name):
        def call(request):
            assert request.settle
            order.append(name + request.path)
            return len(order)

        return SimpleNamespace(call=call, cpu_seconds=lambda: 0, results=defaultdict(Series))

    def steps(size, turn):
        return {path: Request("stat", path) for path in "12"}

    calls._take_turns([first := system("a"), system("b"), system("c")], steps, calls.Size(turns=2))

    assert " ".join(order) == "a1 b1 c1 a2 b2 c2 b1 c1 a1 b2 c2 a2 c1 a1 b1 c2 a2 b2"
    assert first.results["1"].wall == [9, 14]


@pytest.mark.parametrize("steps", [calls._small_calls, calls._puts])
def test_only_warm_rows_use_a_path_again(steps):
    used = [(name, request.path) for turn in range(3) for name, request in steps(calls.Size(), turn).items()]
    cold = [path for name, path in used if not name.endswith("warm")]

    assert len(set(cold)) == len(cold)


def test_cold_files_are_created_by_a_client_that_exits(tmp_path):
    request = Request("stat", "/cold/", 2, existing=2)
    with ExitStack() as stack:
        (floor := systems.Floor(stack, str(tmp_path))).prepare([request])

        assert floor.cpu_seconds() == 0, "no process is left"
        assert floor.call(request) > 0


def test_peer_that_exits_is_reported_with_its_last_words_and_removed(tmp_path, monkeypatch):
    (program := tmp_path / "minio").write_text("#!/bin/sh\necho starting >&2\necho no drives >&2\nexit 1\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(systems, "is_on_root_file_system", lambda directory: False)

    with ExitStack() as stack:
        missing = calls._start_peer(stack, str(tmp_path), "MinIO", systems.Minio, [])

        assert str(missing) == "NOT RUN: MinIO (did not start: no drives)"
        assert list(tmp_path.iterdir()) == [program]
