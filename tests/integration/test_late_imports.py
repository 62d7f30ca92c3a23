"""An open volume imports nothing, because the directories of `sys.path` may be on a disk that has failed."""

import subprocess
import sys

import pytest

from tests.support.mirrors import mirror_volfile, recommended_lines
from tests.support.waiting import HANG_SECONDS
from volgraph import imports

# With -c, `sys.path` has the working directory, which may be on any mount.
PROGRAM = """
import errno, shutil, subprocess, sys, traceback
from importlib.machinery import PathFinder
import volgraph

class DeadMount:
    def find_spec(self, name, path=None, target=None):
        print("imported", name)  # the importer may swallow the error
        raise OSError(errno.ENOTCONN, "dead mount", name)

class NoExtras:
    def find_spec(self, name, path=None, target=None):
        spec = PathFinder.find_spec(name, path, target)
        return None if name in ("uvloop", "sniffio", "trio") else spec

sys.meta_path[sys.meta_path.index(PathFinder)] = NoExtras()
NoExtras.find_distributions = staticmethod(PathFinder.find_distributions)
with volgraph.open_sync("m.vol") as vol:
    sys.meta_path.insert(0, DeadMount())
    vol.mkdir("/d")
    vol.put("/d/f", b"old")
    with vol.watch("/d") as changes, vol.profile():
        vol.write_bytes("/d/f", b"new")
        changes.get(10)
    subprocess.run([sys.executable, "-m", "volgraph", "status", "m.vol"], capture_output=True, check=True)
    vol.copy_out("/d", "copy")
    with open("b/d/f", "r+b") as replica:
        replica.write(b"rot")
    vol.heal(verify=True)
    shutil.rmtree("b")
    vol.status(), vol.probe(), vol.health(), vol.heal()
    try:
        vol.read_bytes("/missing")
    except OSError:
        traceback.format_exc()
    assert volgraph.__version__ and volgraph.to_spec
    with volgraph.open_sync("m.vol") as second:
        print(second.read_bytes("/d/f"))
"""


@pytest.mark.parametrize(
    ("replicas", "options"),
    [("ab", []), ("ab", recommended_lines()), ("abc", recommended_lines())],
    ids=["blame", "pair", "strict"],
)
def test_open_mirror_imports_nothing_for_features_clients_and_faults(tmp_path, replicas, options):
    bricks = [tmp_path / name for name in replicas]
    for brick in bricks:
        brick.mkdir()
    (tmp_path / "m.vol").write_text(mirror_volfile(*bricks, options=options))

    assert python(PROGRAM, tmp_path) == "b'new'\n"


@pytest.mark.parametrize("is_on_root", [True, False])
def test_code_on_root_file_system_resolves_only_replication(tmp_path, is_on_root):
    program = f"""if True:
        import sys, volgraph.imports
        from volgraph.translators import Afr, Memory
        volgraph.imports._is_on_root = lambda path: {is_on_root}
        with volgraph.open_sync(Afr("m", [Memory("a"), Memory("b")], strict_writes=False)):
            print("volgraph.translators.cluster.afr.blame.heal.entry" in sys.modules, "volgraph.trash" in sys.modules)
    """

    assert python(program, tmp_path) == f"True {not is_on_root}\n"


@pytest.mark.parametrize(("strict_writes", "package"), [(False, "blame"), (None, "strict")])
def test_mirror_imports_only_its_protocol_until_everything_is_resolved(tmp_path, strict_writes, package):
    program = f"""if True:
        import sys, volgraph.imports
        from volgraph.translators import Afr, Memory
        def print_protocols():
            afr = "volgraph.translators.cluster.afr."
            print(*(each for each in ("blame", "strict") if afr + each in sys.modules))
        volgraph.imports._is_on_root = lambda path: True
        with volgraph.open_sync(Afr("m", [*map(Memory, "ab")], strict_writes={strict_writes})) as vol:
            vol.write_bytes("/f", b"data")
            print_protocols()
            volgraph.imports.resolve_lazy_imports()
            print_protocols()
    """

    assert python(program, tmp_path) == f"{package}\nblame strict\n"


@pytest.mark.parametrize(
    ("path", "expected"), [("/", True), ("/no/such.zip", True), ("/proc", False), ("/proc/no/such", False), ("", False)]
)
def test_path_is_on_root_if_its_nearest_existing_ancestor_is(path, expected):
    assert imports._is_on_root(path) == expected


def python(program, directory):
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=HANG_SECONDS)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
