"""The guarantees that depend on a client's own files and clocks hold on another system."""

from contextlib import ExitStack

import volgraph
from tests.support.scenarios import portable_guarantees
from tests.support.scenarios.serving import MIRROR
from tests.support.small_s3 import SmallS3
from volgraph.translators import Memory, Server
from volgraph.translators.storage.memory import MemoryStore

SCRIPT = "-m", portable_guarantees.__name__
BLAME_MIRROR = MIRROR.replace("subvolumes a b", "option strict-writes off\n option quorum-type none\n subvolumes a b")


class Served(ExitStack):
    """A server that keeps its files and its port when it is started again."""

    def __init__(self):
        super().__init__()
        self.store, self.port = MemoryStore(), 0

    def start(self):
        brick = Memory("brick", store=self.store)
        server = Server("server", [brick], listen_port=self.port, auth={"brick": "127.0.0.1"})
        self.volume = self.enter_context(volgraph.open_sync(server))
        self.volume.chmod("/", 0o777)
        self.port = server.port
        return self


def reply(process):
    line = process.stdout.readline()
    assert line, process.stderr.read()
    return line.strip()


def resume(process):
    print(file=process.stdin, flush=True)
    return reply(process)


def test_stale_marker_protects_another_process_until_its_holder_is_killed(other_python, tmp_path):
    with Served().start() as a, Served().start() as b, ExitStack() as stack:
        (tmp_path / "mirror.vol").write_text(BLAME_MIRROR.format(a=a.port, b=b.port))
        writer = stack.enter_context(other_python.start(*SCRIPT, "write", VOLGRAPH_UID="1000"))
        stack.callback(writer.kill)
        reader = stack.enter_context(other_python.start(*SCRIPT, "read", VOLGRAPH_UID="1001"))
        stack.callback(reader.kill)
        assert reply(writer) == "old"
        b.close()
        assert resume(writer) == "new"
        a.close()
        b.start()

        assert resume(reader) == "refused"
        writer.kill()
        assert resume(reader) == "old"
        assert resume(reader) == "silence noted"


def test_ticket_outlasts_its_process_and_lets_only_one_replica_serve_alone(other_python, tmp_path):
    def replace(text):
        done = other_python.run(*SCRIPT, "replace_text", text)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    with Served().start() as a, Served().start() as b:
        (tmp_path / "mirror.vol").write_text(MIRROR.format(a=a.port, b=b.port))
        assert replace("old") == ""
        b.close()
        assert replace("new") == "old"
        a.close()
        b.start()
        assert replace("stale") == "refused"


def test_encrypted_copies_and_the_trash_restore_their_versions(other_python, tmp_path):
    with Served().start() as far, SmallS3(tmp_path) as bucket:
        done = other_python.run(*SCRIPT, "protect", str(far.port), bucket.endpoint)

        assert done.returncode == 0, done.stderr
        assert far.volume.stat("/.volgraph").st_uid == 1234
        assert bucket.objects
