"""A script that runs every command as a user of macOS or Windows would, in the directory of `served_specs`.

It imports nothing of the tests. It prints each part that fails, and then exits with 1.
"""

import io
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, redirect_stderr, redirect_stdout
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import volgraph
from volgraph.cli import COMMANDS
from volgraph.cli.main import main
from volgraph.graph import host
from volgraph.text import quoted

VOLGRAPH = [sys.executable, "-m", "volgraph"]
BYTES = bytes(range(256)) * 1024
ODD_NAME = 'a\\b & %PATH% "$x" ^é日本\n\udcff'
HANG_SECONDS = 120
covered = set()


@contextmanager
def captured():
    """Yield a function that returns the output so far."""
    with io.TextIOWrapper(io.BytesIO(), "utf-8", newline="\n", write_through=True) as stream:  # noqa: SIM117
        with redirect_stdout(stream), redirect_stderr(stream):
            yield lambda: host.fsdecode(stream.buffer.getvalue())


def run(line, *words, status=0):
    argv = [*line.split(), *words]
    covered.add(argv[0])
    with captured() as output:
        result, text = main(argv), output()
    assert result == status, (argv, result, text)
    assert "Traceback" not in text, text
    return text


@contextmanager
def started(line):
    covered.add(line.split()[0])
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*VOLGRAPH, *line.split()], **pipes) as process:
        watchdog = threading.Timer(HANG_SECONDS, process.kill)
        watchdog.start()
        try:
            yield process
        finally:
            watchdog.cancel()
            process.kill()


def interrupted(argv, number, when):
    """Run a command, raise a signal once `when` accepts its output, and return its exit status."""
    covered.add(argv[0])
    # As in a new process. uvloop leaves its handlers behind, and a background job ignores SIGINT.
    signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    ended, deadline = threading.Event(), time.monotonic() + HANG_SECONDS

    def interrupt():
        while not ended.wait(0.05):
            if when(output()) or time.monotonic() > deadline:
                (signal.raise_signal if host.IS_WINDOWS else partial(os.kill, os.getpid()))(number)
                break

    with captured() as output, ThreadPoolExecutor() as pool:
        pool.submit(interrupt)
        try:
            status = main(argv)
        finally:
            ended.set()
        assert when(output()), output()
        assert "Traceback" not in output(), output()
    return status


def write(spec, path, data):
    with captured(), volgraph.open_sync(spec) as volume:
        volume.write_bytes(path, data)


def refusals():
    before = sorted(Path().iterdir())
    lines = [f"{name} local.vol" for name in ("ls", "status", "heal", "keep", "watch", "convert", "df")]
    lines += ["eject local.vol a", "mount m.vol here", "mount --background m.vol here", "unmount here", "demo"]
    lines += ["status", "status .", "init --resume local.vol", "init --pool n.vol one:/a", "init n.vol a b"]
    lines += ["init --mount here n.vol one:/a two:/b", "init --offsite a n.vol one:/a", "serve brick.vol"]
    for argv in [*map(str.split, lines), ["init", "n.vol", "one:/a", Path("b").absolute().as_posix()]]:
        text = run(*argv, status=1)
        assert re.fullmatch(r"volgraph: .* requires Linux; .*\n", text), (argv, text)
    assert sorted(Path().iterdir()) == before


def specs():
    run("check local.vol brick.vol m.vol pool.vol")
    for style in ("tree", "mermaid", "dot", "json", "vol", "yaml"):
        assert "storage/posix" in run(f"show --format {style} local.vol")
    assert "directory" in run("explain posix")
    assert "cluster/afr" in run("explain")
    for shell in ("bash", "zsh"):
        assert "--background" in run("completion", shell)
    run("keygen secret.key")
    assert b"\r" not in Path("secret.key").read_bytes()
    run("keygen secret.key", status=1)
    run("check missing.vol", status=1)
    run("check a*?.vol", status=1)
    run("ls .", status=1)
    run("ls --top m.vol", status=2)
    run("new shout")
    json.loads(run("rehearse --seconds 0 --format json memory.vol"))


def deployment():
    text = run("init", os.path.abspath("photos.vol"), "one:/srv/a b", "two:/srv//b")
    assert "mkdir -p '/srv/a b' && volgraph init --resume photos." in text
    run("init --dry-run --tree --trash t.yaml one:/a one:/b two:/c two:/d")
    run("init n.vol one:/a one:/a/b", status=1)
    assert "sh out/servers/one/install.sh root@one" in run("init --deploy out d.vol one:/srv/a two:/srv/a six:/srv/a")
    run("renew out")
    run("renew --add ten:/srv/a out")
    run("init e.vol one:/srv/a two:/srv/a")
    run("init --deploy out/existing e.vol")
    for path in filter(Path.is_file, [*Path("out").rglob("*"), *Path().glob("photos*")]):
        assert b"\r" not in path.read_bytes(), path
        assert b"\\" not in path.read_bytes() or path.name == "install.sh", path
    assert "option directory /srv/a\n" in Path("out/servers/one/d.one.vol").read_text()


def files():
    run("init --resume m.vol")
    run("mkdir -p m.vol:/d/e")
    Path("data").write_bytes(BYTES)
    run("cp data m.vol:/d")
    run("mv m.vol:/d/data m.vol:/d/e")
    for spec in (os.path.abspath("m.vol"), Path("m.vol").absolute().as_posix()):
        assert run("ls", f"{spec}:/d/e") == "data\n"
        assert f"{spec}:/d?" in run("ls", f"{spec}:d", status=1)
    assert run("ls", spec) == "d\n"
    with volgraph.open_sync("m.vol") as volume:
        volume.symlink("e/data", "/d/link")
        volume.write_bytes(f"/{ODD_NAME}", b"odd")
        volume.utime(f"/{ODD_NAME}", (-100_000, -100_000))
    run("mv", f"m.vol:/{ODD_NAME}", "m.vol:/d")
    assert ODD_NAME in run("tree m.vol:/d")
    assert "link -> e/data" in run("ls -l m.vol:/d")
    assert f"{len(BYTES)} bytes" in run("stat m.vol:/d/e/data")
    assert "m.vol:/d/e/data?" in run("cat m.vol:/d/e/date", status=1)
    assert "m.vol" in run("df m.vol")
    run("rm -r m.vol:/d/e")
    assert "/d/e" in run("trash list m.vol")
    run("trash restore --as-of 1h m.vol /d/e")
    run("trash empty --older-than 1d m.vol")


def streams():
    """A name that is quoted as in a hint passes through the shell. Pipes carry bytes, and UTF-8 with LF."""
    has_shell = subprocess.run("exit 0", shell=True).returncode == 0
    if not has_shell:  # Wine's cmd does not start if only a native C runtime is allowed
        print("NOT RUN: quoting for cmd")
    line = f'"{sys.executable}" -m volgraph cat m.vol:/d/e/data {quoted(f"m.vol:/d/{ODD_NAME}")} m.vol:/é日本'
    done = subprocess.run(line, shell=has_shell, executable=None if host.IS_WINDOWS else "bash", capture_output=True)
    assert done.stdout == BYTES + b"odd", (done.returncode, done.stderr)
    assert re.fullmatch("volgraph: m.vol:/é日本: [^\r]*\n", done.stderr.decode()), done.stderr
    with started("watch m.vol:/d") as process:
        assert process.stdout.readline() == b"/d\n"
        process.stdout.close()
        run("mkdir m.vol:/d/new")
        assert (process.wait(), process.stderr.read()) == (1, b"")


def repairs():
    assert run("status m.vol").startswith("healthy")
    write("without-c.vol", "/d/late", b"late")
    assert json.loads(run("status --format json without-c.vol"))["verdict"] == "degraded"
    assert "/d/late" in run("heal --info --list m.vol", status=1)
    run("heal --log-level debug --until-healthy 60 m.vol")
    run("scrub --format json m.vol:/d")
    run("status --check m.vol")
    run("eject m.vol c", status=1)
    run("forget without-c.vol c")
    run("accept m.vol c")
    run("convert strict.vol")
    assert run("cat strict.vol:/d/late") == "late"


def conflicts():
    run("mkdir pair.vol:/d")
    write("pair.vol", "/d/f", b"")
    write("only-x.vol", "/d/f", b"x")
    write("only-y.vol", "/d/f", b"y")
    text = run("heal pair.vol", status=1) + run("resolve pair.vol:/d/f source=x") + run("versions pair.vol")
    assert "pair.vol:/d/f" in text, text
    assert "\\" not in text, text
    run("versions --discard pair.vol:/d/f")
    assert (run("ls pair.vol:/d"), run("cat pair.vol:/d/f")) == ("f\n", "x")


def pool():
    run("mkdir pool.vol:/d")
    for name in "fg":
        write("pool.vol", f"/d/{name}", b"pooled")
    for line in (
        "adopt pool.vol:/d",
        "balance pool.vol",
        "drain pool.vol p",
        "drain --undo pool.vol p",
        "lost pool.vol",
    ):
        run(line)
    assert run("ls --top q pool.vol:/d") == "f\ng\n"


def offsite():
    write("follow.vol", "/f", b"saved")
    run("heal follow.vol")
    run("restore --to /back follow.vol /f")
    assert run("cat follow.vol:/back/f") == "saved"


def services():
    with started("serve --http 0 gateway.vol") as process:
        page, port = (int(re.search(rb":(\d+)", process.stdout.readline())[1]) for _ in range(2))
        for path in ("/", "/health.json", "/metrics"):
            with closing(HTTPConnection("127.0.0.1", page)) as connection:
                connection.request("GET", path)
                assert connection.getresponse().status == 200
        run(f"mkdir --set port={port} client.vol:/served")
        assert json.loads(run("top --json -n 1 --interval 0.1 gateway.vol"))["role"] == "server"
        spec = Path("gateway.vol")
        spec.write_text(spec.read_text().replace("allow 127.0.0.1", "allow 127.0.0.*"))
        assert "spec-edited" in run("status --format json gateway.vol")
        assert "has reloaded" in run("reload gateway.vol")
        assert "server, pid" in run("top -n 1 --interval 0.1 gateway.vol")
    run("reload gateway.vol", status=1)


def signals():
    Path("hook.py").write_text("import os; open(os.environ['VOLGRAPH_EVENT'], 'w').close()")
    keep = ["keep", "--on-event", f'"{sys.executable}" .{os.sep}hook.py', "only-x.vol"]
    assert interrupted(keep, signal.SIGINT, lambda text: "WARNING" in text and Path("lost").exists()) == 0
    for number in host.signals("INT", "TERM", "BREAK"):
        assert interrupted(["status", "--watch", "pair.vol"], number, bool) == 128 + number


def every_command():
    assert covered == set(COMMANDS), set(COMMANDS) - covered


if __name__ == "__main__":
    os.environ.pop("PYTHONIOENCODING", None)  # child processes get the system's default
    failed = False
    local, remote = (refusals, specs, deployment), (files, streams, repairs, conflicts, pool, offsite)
    for part in (*local, *remote, services, signals, every_command):
        began = time.monotonic()
        try:
            part()
        except Exception:
            failed = True
            traceback.print_exc()
        print(f"{part.__name__}: {time.monotonic() - began:.1f} s", flush=True)
    sys.exit(failed)
