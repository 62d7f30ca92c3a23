"""The rules that decide which version of a directory entry or an inode is right when replicas differ.

- `votes`: whose replies decide a lookup.
- `entry`: which object belongs at a name during a heal.
- `inode`: which copy is the source when contents or attributes differ without changelog counters.
- `policy`: the operator's policies for split-brain.
"""
