"""cp, mv and rm do what GNU's do on generated trees and operands, or refuse by a documented rule."""

import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command

TOP = "1/2/3/4/5/top"
"""Where the operands start. It is so deep that no `..` leaves the test's directory."""
NAMES = "abc"
ENDINGS = ("",) * 8 + ("/", "/", "/.", "/..", "/../")
REFUSALS = {
    "cp": ("Is a symlink, which", "Would overwrite", "onto or into itself"),
    "mv": (),
    "rm": ("/: Not a directory",),
}
"""The messages of the rules that are stricter than GNU's. The commands' reference pages list them."""

pytestmark = pytest.mark.skipif(not shutil.which("cp"), reason="needs coreutils")


def build(root, seed):
    """Create a tree with few distinct names, symlinks and hard links. Return its paths, relative to `TOP`."""
    rng, top = random.Random(seed), root / TOP
    top.mkdir(parents=True)
    (top.parent / "a").write_text("outside")
    directories, files, links = [""], [], []
    for directory in directories:
        depth = directory.count("/")
        for name in rng.sample(NAMES, 3 if not depth else rng.randint(1, 3)):
            path = directory + name
            kind = rng.choice(("dddf", "ddffl", "fffl")[depth])
            if kind == "d":
                (top / path).mkdir()
                directories.append(f"{path}/")
            elif kind == "l":
                links.append(path)
            elif files and rng.random() < 0.1:
                os.link(top / rng.choice(files), top / path)
                files.append(path)
            else:
                (top / path).write_text(f"{seed} {path}")
                files.append(path)
    paths = [each.rstrip("/") for each in directories[1:]]
    for path in links:
        (top / path).symlink_to(os.path.relpath(top / rng.choice([*paths, *files, "absent"]), (top / path).parent))
    return paths, files + links


def operand(rng, tree, prefers_directory=False):
    directories, others = tree
    if prefers_directory and directories and rng.random() < 0.6:
        return rng.choice(directories) + rng.choice(ENDINGS)
    path = rng.choice([*directories, *others, "new", f"{rng.choice(NAMES)}/new"])
    return path + rng.choice(ENDINGS if path in directories else ENDINGS + ("",) * 12)


def state(root):
    found = {}
    for directory, directories, others in root.walk():
        directories[:] = [name for name in directories if name != ".glusterfs"]
        found[str(directory.relative_to(root))] = "directory"
        for path in (directory / name for name in others):
            found[str(path.relative_to(root))] = f"-> {os.readlink(path)}" if path.is_symlink() else path.read_text()
    return found


def compare(root, kind, seed):
    """Run one command on two equal worlds, each with a `brick` and a `local` tree."""
    rng, gnu, ours = random.Random(f"{kind} {seed}"), root / "gnu", root / "ours"
    trees = {side: build(gnu / side, f"{side} {seed}") for side in ("brick", "local")}
    build(ours / "local", f"local {seed}")
    (ours / "brick").mkdir()
    spec = root / "m.vol"
    spec.write_text(f"volume m\n type storage/posix\n option directory {ours}/brick\nend-volume\n")
    with volgraph.open_sync(spec) as volume:
        volume.copy_in(gnu / "brick", "/")
    before = state(gnu)

    name, _, direction = kind.partition(" ")
    source, target = {"in": ("local", "brick"), "out": ("brick", "local")}.get(direction, ("brick", "brick"))
    operands = [(source, operand(rng, trees[source])) for _ in range(1 if name == "mv" else rng.randint(1, 3))]
    if name != "rm":
        operands.append((target, operand(rng, trees[target], prefers_directory=True)))
    flags = ["-r"] if name != "mv" and rng.random() < 0.8 else []
    flags += ["-f"] if name == "rm" and rng.random() < 0.3 else []

    gnu_words = [f"{gnu}/{side}/{TOP}/{path}" for side, path in operands]
    assert all(Path(os.path.realpath(word)).is_relative_to(gnu) for word in gnu_words)
    expected = subprocess.run([name, *flags, *gnu_words], capture_output=True, text=True, stdin=subprocess.DEVNULL)
    prefixes = {"brick": f"{spec}:", "local": f"{ours}/local"}
    done = command(name, *flags, *(f"{prefixes[side]}/{TOP}/{path}" for side, path in operands))

    story = f"seed {seed}: {name} {flags} {operands}\nGNU: {expected.stderr}\nours: {done.stderr}"
    wanted, found = state(gnu), state(ours)
    is_stricter = any(text in done.stderr for text in REFUSALS[name])
    assert done.returncode == expected.returncode or (done.returncode == 1 and is_stricter), story
    if done.returncode == 0:
        assert found == wanted, story
        return
    for path in found.keys() | before.keys():  # after an error, the two may have stopped at different points
        if found.get(path) != before.get(path):
            assert wanted.get(path) != before.get(path), f"{path} was changed; {story}"
            assert found.get(path) == wanted.get(path) or is_stricter, f"{path} differs; {story}"


@pytest.mark.parametrize("seeds", [range(25), pytest.param(range(25, 1000), marks=pytest.mark.soak)], ids=str)
@pytest.mark.parametrize("kind", ["cp in", "cp out", "cp within", "mv", "rm"])
def test_command_matches_gnu(tmp_path, kind, seeds):
    for seed in seeds:
        compare(tmp_path / "case", kind, seed)
        shutil.rmtree(tmp_path / "case")
