"""Write and read a pandas table on a GlusterFS volume, without a mount, while servers stop and start.

Run it with: python pandas_glusterfs.py gluster://HOST/VOLUME
"""

import sys

import pandas


def main(volume: str) -> None:
    url = f"volgraph://{volume}:/weather/monday.parquet"
    table = pandas.DataFrame({"city": ["Oslo", "Rome"], "degrees": [3, 14]})
    for turn in range(3):
        table.assign(turn=turn).to_parquet(url)
        print(pandas.read_parquet(url), flush=True)
        input("Stop or start a server of the volume, then press Enter: ")


if len(sys.argv) != 2:
    sys.exit("usage: python pandas_glusterfs.py gluster://HOST/VOLUME")
main(sys.argv[1])
