"""The fsspec protocols `volgraph://` and `gluster://`.

filesystem   `VolumeFileSystem`
names        its namespace operations, and dispatch to the volume's event loop
targets      where `cp`, `get`, `put` and `mv` place each file
walks        `walk` and `find`
files        open files
replacing    files in mode `w`, which replace the old contents on `close`
transaction  `with fs.transaction:`
urls         URLs, paths and storage options
volumes      the open volume that file systems share
workarounds  stack inspection for fsspec, zarr, dask and pyarrow; deferred signals
"""

from .filesystem import VolumeFileSystem

__all__ = ["VolumeFileSystem"]
