"""Control socket requests to the owner of the bricks, and its replies."""

import errno
import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

import volgraph
from tests.support.sharing.client_processes import SPEC, ClientProcess, client_process, write_mirror_spec
from tests.support.waiting import HANG_SECONDS
from volgraph import HealItem, HealReport
from volgraph.admin.encoding import report_as_json, report_from_json
from volgraph.graph import Gfid
from volgraph.graph.admin import Finding, MigrationReport, Unmoved
from volgraph.graph.healing import Conflict, HealCode, NameChange, Version
from volgraph.graph.runtime import processes
from volgraph.graph.status import Remedy, remedies_of
from volgraph.sharing.requests import REQUESTS
from volgraph.sharing.rpc import ASK, PROGRAM, VERSION
from volgraph.translators.common.protocol_number import PROTOCOL
from volgraph.translators.protocol.wire import rpc
from volgraph.translators.protocol.wire.xdr import Reader, Records

SMALL_PARTS = "from volgraph.sharing import server; server.PART_BYTES = 7"


@pytest.fixture
def spec(tmp_path: Path) -> str:
    spec = write_mirror_spec(tmp_path)
    no_healer = "  option self-heal-daemon off\n  subvolumes"  # so that there is something to heal
    (tmp_path / "mirror.vol").write_text(SPEC.replace("  subvolumes", no_healer))
    return spec


@pytest.fixture
def owner(spec: str, tmp_path: Path) -> Iterator[ClientProcess]:
    """An owner whose replica `b` has missed three files, and which replies in small parts."""
    with client_process(spec):
        pass
    os.rename(tmp_path / "b", tmp_path / "away")
    with volgraph.open_sync(spec) as vol:
        for number in range(3):
            vol.write_bytes(f"/{number}", b"text")
    os.rename(tmp_path / "away", tmp_path / "b")
    with client_process(spec, SMALL_PARTS) as started:
        yield started


def test_owner_streams_heal_progress_to_client(spec: str, owner: ClientProcess) -> None:
    steps: list[HealReport] = []
    with volgraph.open_sync(spec) as vol:
        assert {str(item.path) for item in vol.pending().pending} >= {"/0", "/1", "/2"}
        report = vol.heal(progress=steps.append)
        assert vol.pending().clean

    assert {"/0", "/1", "/2"} <= {str(item.path) for item in report.healed}
    assert sum(len(step.healed) for step in steps) == len(report.healed)


def test_progress_callback_error_aborts_heal(spec: str, owner: ClientProcess) -> None:
    def failing_callback(report: HealReport) -> None:
        raise ZeroDivisionError

    with volgraph.open_sync(spec) as vol:
        with pytest.raises(ZeroDivisionError):
            vol.heal(progress=failing_callback)
        assert vol.heal().clean


def test_owner_errors_propagate_to_client(spec: str, owner: ClientProcess) -> None:
    with volgraph.open_sync(spec) as vol:
        with pytest.raises(OSError, match="source=") as caught:
            vol.heal(resolve="wrong")
        assert caught.value.errno == errno.EINVAL
        with pytest.raises(FileNotFoundError):
            vol.pending("/nowhere")
        with pytest.raises(OSError) as caught:
            vol.heal(accept="c")
        assert ["a, b" in remedy.purpose for remedy in remedies_of(caught.value)] == [True]


def exchange(directory: Path, request: bytes) -> dict:
    """Send the body of a control request, and return the reply."""
    call = rpc.plain_call(5, PROGRAM, VERSION, ASK, request, rpc.AUTH_NULL)
    records, text = Records(), b""
    with socket.socket(socket.AF_UNIX) as control:
        control.settimeout(HANG_SECONDS)
        control.connect(os.path.relpath(directory / "a/.glusterfs/volgraph.sock"))
        control.sendall(call)
        while data := control.recv(1 << 16):
            for record in records.feed(data):
                if rpc.parse_reply(reader := Reader(record))[1] != rpc.CALL:
                    return json.loads(text + bytes(reader.rest()))
                rpc.parse_call(reader := Reader(record))
                text += bytes(reader.rest())
    raise EOFError


@pytest.mark.parametrize(
    ("stated", "outdated"),
    [({}, "the client"), ({"protocol": "2"}, "the client"), ({"protocol": PROTOCOL + 1}, "the owner of the bricks")],
    ids=["unnumbered", "malformed", "later"],
)
def test_owner_runs_no_request_of_another_protocol(spec, owner, tmp_path, stated, outdated):
    request = {**stated, "request": "heal", "arguments": {}}
    code, message, _ = exchange(tmp_path, json.dumps(request).encode())["error"]

    assert code == errno.EPROTONOSUPPORT
    assert f"upgrade volgraph for {outdated}" in message
    assert not (tmp_path / "b/0").exists()


@pytest.mark.parametrize(("step", "outdated"), [(-1, "the owner of the bricks"), (1, "the client")])
def test_client_refuses_an_owner_with_another_protocol(spec, step, outdated):
    with (
        client_process(spec, f"from volgraph.sharing import server; server.PROTOCOL += {step}"),
        pytest.raises(OSError, match=f"in use by pid .* upgrade volgraph for {outdated}") as caught,
    ):
        volgraph.connect_sync(spec).close()

    assert caught.value.errno == errno.EPROTONOSUPPORT


def test_owner_survives_malformed_control_requests(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    known = {"protocol": PROTOCOL}
    requests = [known, {**known, "request": "?"}, {**known, "request": "heal", "arguments": {"x": 1}}]
    for request in (b"", b"[" * 10000, *(json.dumps(each).encode() for each in requests)):
        assert exchange(tmp_path, request)["error"][0] == errno.EPROTO
    assert owner.evaluate("vol.listdir('/')") == "['0', '1', '2', 'hello']"


def test_heal_report_round_trips_through_json() -> None:
    conflict = Conflict("they differ", (Version("a", 1, 2), Version("b", 3, 4, "directory")), b"\xff", metadata=True)
    item = HealItem(Gfid(bytes(range(16))), ("a",), ("b",), "why", b"/\xff", (conflict,), (NameChange("b", b"\xff/x"),))
    item.code, item.errors, item.damaged = HealCode.DAMAGED, (("b", errno.EIO),), ("b",)
    report = HealReport([item], [item, item], [], [HealItem(Gfid(bytes(16)))], leftovers=[b"/\xff"])

    assert report_from_json(json.loads(json.dumps(report_as_json(report)))) == report


@pytest.mark.parametrize("reply", [None, {}, [], [[], [], []], [[1], *[[]] * 5], [[["x"] * 6], *[[]] * 5]])
def test_malformed_heal_report_raises_eproto(reply: object) -> None:
    with pytest.raises(OSError, match="malformed") as caught:
        report_from_json(reply)
    assert caught.value.errno == errno.EPROTO


@pytest.mark.parametrize("version", [["a", "large", 1], ["a", 1, None], ["a", 1.5, 1], ["a"]])
def test_malformed_conflict_version_raises_eproto(version: list) -> None:
    with pytest.raises(OSError) as caught:
        report_from_json([[], [], [["00" * 16, [], [], "", "/f", [["", "", [version]]]]], [], [], []])
    assert caught.value.errno == errno.EPROTO


def test_pool_remedies_round_trip_through_json() -> None:
    remedies = (Remedy("if b is lost", ("volgraph", "forget", "{spec}", "b")),)
    findings = [Finding("failed", b"/", note="not checked", remedies=remedies)]
    moved = MigrationReport(left=[Unmoved(b"/", "stale", remedies)])
    for name, result in (("look_over", findings), ("balance", moved)):
        codec = REQUESTS[name].result
        assert codec.decode(json.loads(json.dumps(codec.encode(result)))) == result


@pytest.mark.parametrize(("line", "stopped"), [(b"", False), (b"7 (a) T) S 1", False), (b"7 (a) T 1", True)])
def test_stopped_owner_is_detected_from_proc_state_field(line: bytes, stopped: bool) -> None:
    with mock.patch.object(processes, "open", mock.mock_open(read_data=line), create=True):
        assert processes.is_stopped(7) is stopped
