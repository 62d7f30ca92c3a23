"""The read path: lookups, listings and reads, served from replicas that have missed nothing.

- `inode_read`: reads from one good copy with failover, and implements `strict-reads`.
- `lookup`: resolves a name to an object.
- `readdir`: merges the listings of the replicas.
"""
