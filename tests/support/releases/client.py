"""A scripted client that runs on every release, so it uses only the API of 0.1.0.

The argument is a Python literal: a sequence of sessions `(spec, offline, calls)`. Each session moves the `offline`
brick directories aside, opens the volume, makes the calls and closes it. A call is the name of a `VolumeSync` method
and its arguments. An argument `(pattern, count)` stands for `pattern * count`. The call `("crash",)` exits without
closing the volume.

If the release has the example `FsspecBrick`, spec files can use it as `storage/fsspec`.
"""

import ast
import os
import runpy
import sys
from pathlib import Path

import volgraph

CRASH_STATUS = 9
FSSPEC_BRICK = "examples/fsspec_brick.py"


class CrashOnRename(volgraph.Translator):
    """Exit without any cleanup when a rename arrives."""

    async def rename(self, call, old, new):
        os._exit(CRASH_STATUS)


def bring_back(directories):
    for directory in directories:
        os.rename(f"{directory}.offline", directory)


def main():
    types = {"debug/crash-on-rename": CrashOnRename}
    for spec, offline, calls in ast.literal_eval(sys.argv[1]):
        if os.path.exists(spec) and "storage/fsspec" in Path(spec).read_text():
            types["storage/fsspec"] = runpy.run_path(FSSPEC_BRICK)["FsspecBrick"]
        for directory in offline:
            os.rename(directory, f"{directory}.offline")
        with volgraph.open_sync(spec, types=types) as vol:
            for method, *arguments in calls:
                if method == "crash":
                    bring_back(offline)
                    os._exit(CRASH_STATUS)
                getattr(vol, method)(*(each[0] * each[1] if isinstance(each, tuple) else each for each in arguments))
        bring_back(offline)


if __name__ == "__main__":
    main()
