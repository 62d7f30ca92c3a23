"""File offsets for reads and writes. Every contender uses the same sequence."""

import random

BLOCK_BYTES = 4 << 10
CHUNK_BYTES = 1 << 20
FILE_BYTES = 16 << 20
"""The file is filled before timing starts, so no write extends it."""
WRITERS = 16
"""The number of concurrent writers to one file."""
SEED = 4


def random_offsets(count: int) -> list[int]:
    """Return the offsets of `count` random blocks."""
    rng = random.Random(SEED)
    return [rng.randrange(FILE_BYTES // BLOCK_BYTES) * BLOCK_BYTES for _ in range(count)]


def sequential_offsets(count: int) -> list[int]:
    """Return the offsets of `count` consecutive chunks, wrapping around at the end of the file."""
    return [number * CHUNK_BYTES % FILE_BYTES for number in range(count)]
