"""The processes of `tests/portable/test_guarantees.py`. The first argument names a function."""

import io
import os
import sys
from contextlib import redirect_stderr
from pathlib import Path
from types import SimpleNamespace

import anyio

import volgraph
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.graph import Graph, Seams, host
from volgraph.graph.runtime.local_files import runtime_path
from volgraph.translators.protocol.client.handshake import is_silent, note_silence

NAME = "/d/a\\b:é"


def report(text):
    print(text, flush=True)
    input()


def write():
    with volgraph.open_sync("mirror.vol", wait=HANG_SECONDS) as vol:
        wait_until(lambda: len(vol.graph.top.replicas.up) == 2)
        for text in "old", "new":
            vol.write_text("/f", text)
            report(text)


def read_once():
    try:
        with volgraph.open_sync("mirror.vol", wait=0.5) as vol:
            return vol.read_text("/f")
    except OSError as error:  # or the open has timed out before b replied
        return "refused" if "b: it lacks changes that a has" in str(error) else None


def read():
    input()
    report(wait_until(read_once))
    report(wait_until(lambda: (text := read_once()) != "refused" and text))

    client = SimpleNamespace(seams=Seams(), endpoint=SimpleNamespace(host="::1", port=os.getpid()))
    note_silence(client, True)
    wait_until(lambda: is_silent(client))
    (note,) = Path(runtime_path()).glob(f"*1?{os.getpid()}.silent")
    note_silence(client, False)
    assert not note.exists()
    report("silence noted")


def replace_text(text):
    try:
        with volgraph.open_sync("mirror.vol", wait=10) as vol:
            print(vol.read_text("/f") if vol.exists("/f") else "")
            vol.write_text("/f", text)
    except OSError as error:
        print("refused" if "waits for a" in str(error) else error)


def check_key_files():
    from volgraph.cli.main import main
    from volgraph.spec_checks import spec_warnings
    from volgraph.translators import Cipher, Memory

    for path, is_exposed in ("home/key", False), ("key", host.IS_WINDOWS):
        with redirect_stderr(io.StringIO()) as stderr:
            assert main(["keygen", path]) == 0
        graph = Graph(Cipher("cipher", [Memory("m")], key_file=os.path.abspath(path)))
        assert bool(stderr.getvalue()) == bool(anyio.run(spec_warnings, graph)) == is_exposed
        assert len(Path(path).read_bytes()) == 65


def check_versions(target):
    from volgraph.translators import Follow, Memory, Trash

    follow = Follow("offsite", [Memory("m")], key_file=os.path.abspath("home/key"), delay=3600, **target)
    with volgraph.open_sync(Trash("trash", [follow]), uid=1234, gid=1234) as vol:
        vol.mkdir("/d")
        for text in "1", "22":
            vol.write_text(NAME, text)
            assert vol.heal().clean
        first, _ = vol.list_offsite(NAME)
        vol.restore_offsite("/d", as_of=first.time, to="/old")
        assert vol.read_text(f"/old{NAME}") == "1"
        assert vol.check_offsite().is_whole

        for text in "abcdef":  # several within one tick of the clock
            vol.write_text("/f", text)
            vol.unlink("/f")
        assert len({item.time for item in vol.list_trash("/f")}) == 6
        vol.restore_trash("/f")
        assert vol.read_text("/f") == "f"


def protect(port, endpoint):
    from tests.support.small_s3 import follow_options
    from volgraph.translators import Client, Memory
    from volgraph.translators.features.follow import cache, store

    home = Path("home").absolute()
    home.mkdir()
    os.environ.update(USERPROFILE=str(home), VOLGRAPH_CACHE_DIR=str(home))
    store.UNCACHED_ROWS_MAX = cache.FREE_BYTES_MIN = 0
    frames, read_frame = [], cache._File.read
    cache._File.read = lambda file: frames.append(read_frame(file)) or frames[-1]

    check_key_files()
    client = Client("far", remote_host="127.0.0.1", remote_port=int(port), remote_subvolume="brick")
    for target in {"target": Memory("far")}, {"target": client}, follow_options(endpoint, home, "copy"):
        frames.clear()
        check_versions(target)
        assert frames, "the index cache was not read"


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
