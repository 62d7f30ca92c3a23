"""A Parquet table with one partition for each day, into which a blocking worker merges late rows with pandas."""

import time
from contextlib import suppress

import pandas as pd

from . import supervise

OLD = pd.DataFrame({"id": [1, 2, 3], "day": ["mon", "mon", "tue"], "amount": [10, 20, 30]})
LATE = pd.DataFrame({"id": [4, 5], "day": ["mon", "tue"], "amount": [40, 50]})


def save(fs, path, rows):
    with fs.transaction:
        rows.to_parquet(path, filesystem=fs, index=False)


def save_in_place(fs, path, rows):
    """The bug: a file of the volume truncates the only copy of the old rows."""
    with fs.volume.open(path, "wb", buffering=-1) as file:
        file.write(rows.to_parquet(index=False))


def save_with_pipe(fs, path, rows):
    """Correct if `pipe` is atomic."""
    fs.pipe(path, rows.to_parquet(index=False))


def retry(call, *args):
    while True:
        with suppress(OSError):
            return call(*args)
        time.sleep(2)


def read(fs, path):
    with fs.open(path) as file:
        return pd.read_parquet(file)


def merge(fs, batch):
    """Add rows to their partitions. Running it again changes nothing."""
    for day, rows in batch.groupby("day"):
        path = f"/sales/day={day}/rows.parquet"
        merged = pd.concat([retry(read, fs, path), rows.drop(columns="day")]).drop_duplicates("id")
        retry(save, fs, path, merged)


async def scenario(cluster):
    one, two = cluster.volumes
    for day, rows in OLD.groupby("day"):
        await one.makedirs(f"/sales/day={day}")
        await one.put(f"/sales/day={day}/rows.parquet", rows.drop(columns="day").to_parquet(index=False))
    await one.fsync("/sales")
    await one.fsync("/")

    async with cluster.faults():
        await supervise(cluster, lambda vol: merge(cluster.filesystem(vol), LATE), one)

    table = await cluster.blocking(lambda vol: pd.read_parquet("/sales", filesystem=cluster.filesystem(vol)), two)
    assert sorted(table["id"]) == [1, 2, 3, 4, 5], "rows were lost"
