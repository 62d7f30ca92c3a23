"""Write and read a pandas table on a mirror while one replica goes offline, then heal it.

Run it with: python pandas_mirror.py DIR
DIR must contain the directories a and b.
"""

import os
import sys

import fsspec
import pandas

SPEC = "".join(f"volume {x}\n type storage/posix\n option directory ${{root}}/{x}\nend-volume\n" for x in "ab")
SPEC += "volume mirror\n type cluster/afr\n subvolumes a b\nend-volume\n"


def main(root: str) -> None:
    volume = {"spec": SPEC, "params": {"root": os.path.abspath(root)}}
    fs = fsspec.filesystem("volgraph", **volume)
    table = pandas.DataFrame({"city": ["Oslo", "Rome"], "degrees": [3, 14]})
    table.to_parquet("volgraph:///monday.parquet", storage_options=volume)
    fs.close()  # as if the process had exited
    os.rename(f"{root}/b", f"{root}/lost")
    print(pandas.read_parquet("volgraph:///monday.parquet", storage_options=volume))
    table.to_parquet("volgraph:///tuesday.parquet", storage_options=volume)
    fs.close()
    os.rename(f"{root}/lost", f"{root}/b")
    print("all files are on both disks again:", fs.volume.heal().clean)


main(sys.argv[1]) if len(sys.argv) == 2 else sys.exit("usage: python pandas_mirror.py DIR, with directories a and b")
