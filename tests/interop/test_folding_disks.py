"""Bricks on a mounted file system that ignores case."""

import errno
import os
import subprocess
import sys

import pytest

import volgraph
from tests.support.forked.process import forked_command
from volgraph.translators import Afr, Posix

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")

SERVER = """
import sys
import volgraph
from volgraph.graph import Loc
from volgraph.translators import Memory

spellings = {}


def folding(fop):
    def stored(loc):
        key = loc.parent, loc.name.lower()
        name = spellings.get(key, loc.name) if fop == "lookup" else spellings.setdefault(key, loc.name)
        return Loc(loc.gfid, loc.parent, name)

    async def forward(self, call, *args, **kwargs):
        args = [stored(each) if isinstance(each, Loc) else each for each in args]
        return await getattr(self.child, fop)(call, *args, **kwargs)

    return forward


fops = "lookup create mknod mkdir symlink link rename unlink rmdir".split()
Folding = type("Folding", (volgraph.Translator,), {fop: folding(fop) for fop in fops})
with volgraph.open_sync(Folding("case", [Memory("disk")])) as vol, vol.mounted(sys.argv[1]):
    print("mounted", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def usb(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.mkdir("usb")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", SERVER, tmp_path / "usb"], text=True, **pipes) as server:
        if server.stdout.readline() != "mounted\n":
            pytest.skip("cannot mount FUSE here")
        yield


def test_init_stops_before_it_formats_any_member(usb):
    done = forked_command("init", "m.vol", "a", "b", "usb/c")
    assert done.returncode != 0
    assert "ignores case" in done.stderr
    assert (os.listdir("."), os.listdir("usb")) == (["usb"], [])


def test_mirror_with_one_stored_brick_there_refuses_a_colliding_name(usb):
    def mirror(*directories):
        bricks = zip("abc", map(os.path.abspath, directories), strict=True)
        return Afr("m", [Posix(name, directory=each, metadata="sidecar") for name, each in bricks])

    for name in "abc":
        os.mkdir(name)
    with volgraph.open_sync(mirror("a", "b", "c")) as vol:
        vol.write_text("/Makefile", "upper")
    subprocess.run(["cp", "-a", "c", "usb/c"], check=True)
    with volgraph.open_sync(mirror("a", "b", "usb/c")) as vol:
        with pytest.raises(OSError) as caught:
            vol.write_text("/makefile", "lower")
        assert caught.value.errno == errno.EINVAL
        assert (vol.listdir("/"), vol.read_text("/Makefile")) == (["Makefile"], "upper")
        assert vol.heal(verify=True).clean
