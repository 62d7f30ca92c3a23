"""features/shard: splits files into blocks, which are stored as separate files in `/.shard`.

shard       the fops
blocks      looking up, creating, reading, writing and removing a file's blocks
sizes       the xattrs that hold a file's block size and total size
removal     deleting the blocks of a file whose last link is gone
"""

from .shard import Shard
from .sizes import has_more_blocks

__all__ = ["Shard", "has_more_blocks"]
