"""`volgraph check` warns of secrets that every user can read."""

import shlex
import subprocess

import pytest

from tests.support.commands import command


def volume(name, kind, *lines):
    return "\n".join([f"volume {name}", f"type {kind}", *lines, "end-volume\n"])


NEAR, FAR = (volume(name, "storage/memory") for name in ("near", "far"))
CIPHER = FAR + volume("vault", "features/cipher", "option {} secret", "subvolumes far")
FOLLOW = FAR + NEAR + volume("top", "features/follow", "option target far", "option {} secret", "subvolumes near")
CIPHER_AS_TARGET = CIPHER + NEAR + volume("top", "features/follow", "option target vault", "subvolumes near")


@pytest.mark.parametrize("option", ["key-file", "passphrase-file"])
@pytest.mark.parametrize("spec", [CIPHER, FOLLOW, CIPHER_AS_TARGET], ids=["cipher", "follow", "target"])
def test_world_readable_secret_gets_a_warning_whose_hint_clears_it(tmp_path, spec, option):
    def warnings():
        done = command("check", "v.vol", cwd=tmp_path)
        assert done.returncode == 0
        return done.stderr.splitlines()

    (tmp_path / "v.vol").write_text(spec.format(option))
    assert warnings() == []

    (tmp_path / "secret").touch()
    (tmp_path / "secret").chmod(0o644)
    (warning,) = warnings()

    subprocess.run(shlex.split(warning.partition("run: ")[2]), check=True)
    assert warnings() == []
