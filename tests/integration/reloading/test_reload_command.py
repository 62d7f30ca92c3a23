"""`volgraph reload` and SIGHUP, with keepers, servers and the processes that are attached to them."""

import errno
import fcntl
import json
import os
import signal
import socket
import termios
from contextlib import ExitStack

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.docs import code_blocks
from tests.support.mirror_kinds import on_recommended
from tests.support.reloading import (
    BYPASS,
    RECIPES,
    Writer,
    edit,
    exec_reload,
    follow_recipe,
    service,
    write_photos_spec,
)
from tests.support.sharing.client_processes import AS_OTHER_USER, client_process
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.cli.main import main
from volgraph.daemon.reloads import runners_of
from volgraph.translators.common.protocol_number import PROTOCOL

OPTION = ("  subvolumes a b", "  option read-subvolume b\n  subvolumes a b")


@pytest.fixture
def spec(tmp_path, monkeypatch, mirror_kind):
    monkeypatch.chdir(tmp_path)
    return write_photos_spec(tmp_path, mirror_kind)


def findings(capfd, name):
    capfd.readouterr()
    assert main(["status", "--format", "json", str(name)]) == 0
    return [each["code"] for each in json.loads(capfd.readouterr().out)["findings"] if each["code"] != "healing"]


@pytest.mark.parametrize("title", RECIPES)
def test_reload_recipe_loses_no_write_of_attached_client(title, spec, tmp_path, capfd):
    with service("keep", "photos.vol", cwd=tmp_path), volgraph.open_sync(spec) as vol:
        with vol.open("/log", "a") as log, log.lock(), Writer(log.write) as writer:
            follow_recipe(title, tmp_path, writer, capfd)
            with vol.open("/log", "a") as other, pytest.raises(BlockingIOError), other.lock(wait=False):
                pass
        assert findings(capfd, spec) == []
    for disk in RECIPES[title]:
        assert (tmp_path / disk / "photos/log").read_bytes() == writer.data


def test_reload_guide_python_example_keeps_file_open(spec, tmp_path):
    (example,) = (text for language, text in code_blocks("docs/guide/reload.md") if language == "python")
    edit(spec, "cluster/afr", "cluster/afr\n  option quorum-wait 60")
    exec(example, {})
    assert "quorum-wait 120" in spec.read_text()
    assert (tmp_path / "b/photos/log").read_bytes() == b"before\nafter\n"


@on_recommended
def test_refused_spec_leaves_old_one_running(spec, tmp_path, capfd):
    good = spec.read_text()
    assert main(["reload", "photos.vol"]) == 1  # nothing runs it
    with service("keep", "photos.vol", cwd=tmp_path), volgraph.open_sync(spec) as vol:
        with vol.open("/log", "a") as log, Writer(log.write) as writer:
            for bad in ("volume", good.replace("/photos", "/typo")):
                spec.write_text(bad)
                assert main(["reload", "--anyway", "photos.vol"]) == 1
                assert findings(capfd, spec) == ["spec-edited"]
                writer.advance()
        spec.write_text(good + "# a comment\n")
        assert findings(capfd, spec) == []
    assert (tmp_path / "b/photos/log").read_bytes() == writer.data


@pytest.mark.parametrize("command", ["keep", "serve"])
def test_bypassing_the_mirror_needs_anyway_and_prints_warnings(command, spec, tmp_path, capfd):
    server = "volume s\n type protocol/server\n option listen-port 0\n subvolumes {}\nend-volume\n"
    mirror, top = spec.read_text(), server if command == "serve" else ""
    spec.write_text(mirror + top.format("mirror"))
    with service(command, "photos.vol", cwd=tmp_path) as process:
        spec.write_text(mirror + BYPASS + top.format("top"))
        process.send_signal(signal.SIGHUP)
        wait_until(lambda: "is refused" in process.log.read_text())
        assert exec_reload("volgraph-keep@.service", {"/etc/volgraph/%i.vol": spec}) == 1
        assert "warning: volume mirror" in capfd.readouterr().err
        assert "spec-edited" in findings(capfd, spec)
        assert main(["reload", "--anyway", "photos.vol"]) == 0
        assert "warning: volume mirror" in capfd.readouterr().out


@on_recommended
def test_attached_process_gets_the_owners_refusal_and_warnings(spec, tmp_path, caplog):
    with service("keep", "photos.vol", cwd=tmp_path), volgraph.open_sync(spec, reloadable=True) as vol:
        with pytest.raises(OSError) as caught:
            vol.reconfigure(spec.read_text() + BYPASS)
        assert caught.value.errno == errno.EINVAL
        assert "volume mirror" in caplog.text
        vol.reconfigure(spec.read_text() + BYPASS, anyway=True)
        assert vol.probe().name == "top"


@on_recommended
def test_reload_finds_parameterized_spec_behind_relative_symlink(spec, tmp_path, capfd):
    (tmp_path / "etc").mkdir()
    first = spec.read_text().replace(f"{tmp_path}/", "${disks}/")
    (tmp_path / "one.vol").write_text(first)
    (tmp_path / "two.vol").write_text(first.replace(*OPTION))
    link = tmp_path / "etc/current.vol"
    link.symlink_to("../one.vol")
    with service("keep", "current.vol", "--set", "disks=.", cwd=link.parent):
        assert main(["reload", "one.vol"]) == 0
        link.unlink()
        link.symlink_to("../two.vol")
        assert findings(capfd, link) == ["spec-edited"]
        assert main(["reload", "etc/current.vol"]) == 0
        assert main(["ls", "--set", "disks=.", "two.vol"]) == 0
        assert main(["reload", "two.vol"]) == 0
        assert main(["reload", "one.vol"]) == 1


@on_recommended
def test_successor_inherits_spec_reloaded_by_attached_process(spec, tmp_path):
    with service("keep", "photos.vol", cwd=tmp_path) as keeper, client_process(str(spec)) as bystander:
        with volgraph.open_sync(spec, reloadable=True) as vol:
            with pytest.raises(OSError, match="not up"):
                vol.reconfigure(spec.read_text().replace("/photos", "/typo"), anyway=True)
            spec.write_text(f"{spec.read_text()}volume top\n type features/locks\n subvolumes mirror\nend-volume\n")
            vol.reconfigure()
        assert bystander.evaluate("vol.probe().name") == "top"
        keeper.terminate()
        keeper.wait(HANG_SECONDS)
        assert bystander.evaluate("vol.read_bytes('/hello'), vol.probe().name") == "(b'hello', 'top')"
        successor = int(bystander.evaluate("vol.graph.top.client.pid"))
    os.kill(successor, signal.SIGTERM)
    with volgraph.open_sync(spec) as vol:
        assert vol.read_bytes("/hello") == b"hello"


@on_recommended
@pytest.mark.parametrize("top", [nightly("mirror"), "trash"])
def test_waiting_keeper_takes_over_with_reloaded_spec(top, spec, tmp_path, capfd):
    with ExitStack() as later, ExitStack() as owner:
        vol = owner.enter_context(volgraph.open_sync(spec, reloadable=True))
        keeper = later.enter_context(service("keep", "photos.vol", "--http", "0", cwd=tmp_path))
        if top == "trash":
            spec.write_text(f"{spec.read_text()}volume trash\n type features/trash\n subvolumes mirror\nend-volume\n")
        else:
            edit(spec, *OPTION)
        vol.reconfigure()
        wait_until(lambda: keeper.log.read_text().count("this process monitors it") == 2)
        owner.close()
        assert keeper.stdout.readline().decode() == f"keeping {top}\n"
        assert findings(capfd, spec) == []


@on_recommended
def test_keeper_that_takes_over_warns_of_edit(spec, tmp_path):
    with ExitStack() as owner:
        owner.enter_context(volgraph.open_sync(spec))
        with service("keep", "photos.vol", "--http", "0", cwd=tmp_path) as keeper:
            edit(spec, *OPTION)
            owner.close()
            assert keeper.stdout.readline() == b"keeping mirror\n"
            assert "volgraph reload" in keeper.log.read_text()


@on_recommended
def test_non_reloadable_owner_refuses_reload(spec):
    with client_process(str(spec)), volgraph.open_sync(spec, reloadable=True) as vol:
        with pytest.raises(OSError, match="reloadable") as caught:
            vol.reconfigure(spec.read_text().replace(*OPTION))
        assert caught.value.errno == errno.EOPNOTSUPP


@on_recommended
def test_owner_refuses_spec_from_another_user(spec):
    reloadable = "import functools\nvolgraph.open_sync = functools.partial(volgraph.open_sync, reloadable=True)"
    with client_process(str(spec), AS_OTHER_USER + reloadable), volgraph.open_sync(spec, reloadable=True) as vol:
        with pytest.raises(PermissionError, match="another user"):
            vol.reconfigure(spec.read_text().replace(*OPTION))
        assert vol.probe().is_up


def test_server_reloads_on_sighup_under_remote_writer(spec, tmp_path):
    server = "volume s\n type protocol/server\n option listen-port 0\n option auth.addr.mirror.allow 127.0.0.1\n"
    spec.write_text(f"{spec.read_text()}{server} subvolumes mirror\nend-volume\n")
    with service("serve", "photos.vol", cwd=tmp_path) as process:
        place = f"option remote-host 127.0.0.1\n option remote-port {process.line.rpartition(':')[2]}"
        client = f"volume far\n type protocol/client\n {place} option remote-subvolume mirror\nend-volume\n"
        with volgraph.open_sync(client) as vol, vol.open("/log", "a") as log, Writer(log.write) as writer:
            edit(spec, "subvolumes a b", "subvolumes a")
            process.send_signal(signal.SIGHUP)
            wait_until(lambda: len(vol.probe().behind.children) == 1)
    assert process.returncode == 0
    assert (tmp_path / "a/photos/log").read_bytes() == writer.data


def test_sighup_stops_a_process_that_has_a_terminal(spec, tmp_path):
    ours, theirs = os.openpty()
    with os.fdopen(ours), os.fdopen(theirs) as terminal:
        how = {"stdin": terminal, "preexec_fn": lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)}
        with service("keep", "photos.vol", cwd=tmp_path, **how) as process:
            process.send_signal(signal.SIGHUP)
            assert process.wait(HANG_SECONDS) == 128 + signal.SIGHUP
    assert "SIGHUP" in process.log.read_text()


@on_recommended
def test_nohup_ignores_sighup(spec, tmp_path, capfd):
    with service("keep", "photos.vol", cwd=tmp_path, before=["nohup"]) as process:
        edit(spec, *OPTION)
        process.send_signal(signal.SIGHUP)
        assert findings(capfd, spec) == ["spec-edited"]
        assert main(["reload", "photos.vol"]) == 0
        assert findings(capfd, spec) == []
    assert process.returncode == 0


@on_recommended
def test_malformed_request_does_not_stop_process(spec, tmp_path):
    with service("keep", "photos.vol", cwd=tmp_path):
        (runner,) = runners_of("photos.vol")
        for request in (b"\xff\n", b'{"protocol": %d, "request": "reload"}\n' % PROTOCOL):
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect(b"\0" + runner.address)
                connection.sendall(request)
                assert connection.recv(1) == b""
        assert main(["reload", "photos.vol"]) == 0
