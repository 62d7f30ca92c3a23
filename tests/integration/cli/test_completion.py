"""The completion scripts work in real shells, on a terminal."""

import os
import pty
import select
import shutil
import subprocess
import sys

import pytest

from tests.support.commands import command
from tests.support.waiting import HANG_SECONDS
from volgraph.cli import COMMANDS
from volgraph.cli.main import main
from volgraph.graph.extras import install_hint

COMPLETIONS = {
    "unmo": "unmount",
    "--vers": "--version",
    "help bala": "help balance",
    "accept --j": "accept --join",
    "umount --for": "umount --force",
    "show --format mer": "show --format mermaid",
    "status pho": "status photos.vol",
    "init new.vol one my": "init new.vol one my file",
    "init --mount pho": "init --mount photos.vol",
    "cp -r one pho": "cp -r one photos.vol",
    "cp one two three pho": "cp one two three photos.vol",
    "rm one two pho": "rm one two photos.vol",
    "init new.vol --recommended one two pho": "init new.vol --recommended one two photos.vol",
    "heal photos.vol --inf": "heal photos.vol --info",
    "heal --rate 1MB pho": "heal --rate 1MB photos.vol",
    "cp one two --plu": "cp one two --plugin",
    "heal --log-level deb": "heal --log-level debug",
    "scrub --rate pho": "scrub --rate pho",
    "accept pho": "accept photos.vol",
    "trash res": "trash restore",
    "trash list pho": "trash list photos.vol",
    "completion z": "completion zsh",
    **{name[:-1]: name for name in COMMANDS if sum(each.startswith(name[:-1]) for each in COMMANDS) == 1},
}
SHELLS = {
    "bash": (["bash", "--norc", "-i"], 'eval "$(cat script)"'),
    "zsh": (["zsh", "-f", "-i"], 'autoload compinit; compinit -u -D; eval "$(cat script)"'),
    "zsh-fpath": (["zsh", "-f", "-i"], "cp script _volgraph; fpath+=($PWD); autoload compinit; compinit -u -D"),
}


@pytest.mark.parametrize("name", SHELLS)
def test_shell_completes_commands_options_and_paths(name, tmp_path):
    argv, setup = SHELLS[name]
    if shutil.which(argv[0]) is None:
        pytest.skip(f"NOT RUN: {argv[0]} (apt install {argv[0]})")
    (tmp_path / "script").write_text(command("completion", argv[0]).stdout)
    (tmp_path / "photos.vol").touch()
    (tmp_path / "my file").touch()
    lines = [
        f'{setup}; volgraph() {{ echo "$*" >>completed; }}',
        *(f"volgraph {typed}\t" for typed in COMPLETIONS),
    ]
    ours, theirs = pty.openpty()
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "TERM": "dumb", "PS1": "ready0> "}
    with subprocess.Popen(
        argv, cwd=tmp_path, env=environment, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True
    ) as shell:
        try:
            for number, line in enumerate((*lines, "")):
                shown = b""
                while f"ready{number}> ".encode() not in shown:
                    assert select.select([ours], [], [], HANG_SECONDS)[0], shown
                    shown += os.read(ours, 1 << 16)
                os.write(ours, f"PS1=ready''{number + 1}'> '; {line}\n".encode())
        finally:
            shell.kill()
            os.close(ours)
            os.close(theirs)

    assert (tmp_path / "completed").read_text().splitlines() == list(COMPLETIONS.values())


def test_missing_shtab_error_names_the_extra(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "shtab", None)

    assert main(["completion", "bash"]) == 2
    assert capsys.readouterr() == (
        "",
        f"volgraph: completion needs the package shtab\nhint: {install_hint('shtab')}\n",
    )
