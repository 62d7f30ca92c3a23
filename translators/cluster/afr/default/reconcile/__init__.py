"""The rules that decide which version of a directory entry or an inode is right when replicas differ.

- `entry`: which object belongs at a name, for readers and the healer alike. It does no I/O.
- `queries`: answers the queries of `entry` from the replicas.
- `inode`: which copy is the source when contents or attributes differ without changelog counters.
- `policy`: the operator's policies for split-brain.
"""
