"""`cp`, `put` and `restore --out` with the paths and names of another system."""

import json

import volgraph
from tests.support.folding import files_in
from volgraph.translators import Memory, Server

CLIENT = """
volume client
  type protocol/client
  option remote-host 127.0.0.1
  option remote-port {port}
  option remote-subvolume brick
end-volume
"""
SCRIPT = r"""
import json, os, fsspec
from volgraph.cli.main import main

out = os.path.abspath("out [1]")
commands = (
    ["cp", "-r", os.path.abspath("c.vol") + ":/t", out],
    ["cp", "-r", "c.vol:/t/.", out],
    ["cp", "c.vol:/a", out + os.sep],
    ["restore", "--out", "restored", "c.vol"],
    ["cp", "-r", out + os.sep, "c.vol:/"],
)
print(json.dumps(list(map(main, commands))))
fsspec.filesystem("volgraph", spec="c.vol").put(out, "/put", recursive=True)
os.mkdir("one")
main(["cp", "c.vol:/..\\up", "one"])
"""


def test_trees_are_copied_out_and_in_without_their_colliding_names(other_python, tmp_path):
    server = Server("server", [Memory("brick")], listen_port=0, auth={"brick": "127.0.0.1"})
    with volgraph.open_sync(server) as vol:
        vol.chmod("/", 0o777)
        vol.makedirs("/t/D")
        for path in ("/t/A", "/t/D/f", "/t/d", "/a", "/..\\up"):
            vol.write_text(path, path)
        (tmp_path / "c.vol").write_text(CLIENT.format(port=server.port))
        (tmp_path / "script.py").write_text(SCRIPT)
        done = other_python.run("script.py")

        assert (done.returncode, json.loads(done.stdout or "0")) == (0, [1, 1, 1, 1, 0]), done.stderr
        assert files_in(tmp_path / "out [1]") == {"A": "/t/A", "D/f": "/t/D/f"}
        assert vol.read_text("/out [1]/D/f") == vol.read_text("/put/D/f") == "/t/D/f"
        assert "requires Linux" in done.stderr
        assert not {"up", "restored"} & {each.name for each in tmp_path.iterdir()}
