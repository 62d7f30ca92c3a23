"""Self-heal: finding replicas that differ and bringing them back in sync.

- `daemon`: finds the objects that need healing, and starts one sweep at a time.
- `sweep`: the passes of one heal. `scheduler` orders the objects of a pass.
- `repairs`: the heals that a caller's fop waits for.
- `runner`: heals one object or batch for a sweep or a repair, and records the result.
- `run`: the request, rename state, findings and results that the heals of several objects share.
- `inode`: the heal of one object, which calls `data` and `entry`.
- `data`: data and metadata heal.
- `entry`: entry heal of a directory. `entry_actions` has its operations on one replica.
- `survey`: compares a large directory while clients keep changing it.
- `exposure`: keeps an entry heal from copying private entries into a more open directory.
- `renames`: out-of-band renames, rename cycles, and cleanup after moves and removals.
- `batch`: batch heal and creation of small files.
- `context`: the state of one object's heal, and its primitives for inspecting, locking and blaming.
- `sources`: which copy is the source when contents or attributes differ without changelog counters.
- `compare`: contents, sparse and unreadable copies, and the keys of mirrors above.
- `conflict_copies`: saving a losing version under another name.
- `databases`: a database and its logs as one conflict, and the report of merged directories.
- `resync`: the full heal after a power loss, and nested split-brain.
- `lost_files`: files that a replica has lost with one disk of its pool.
- `replica_count`: per-file replica counts and arbiters.
- `outdated`: keeps a replica that has missed changes from serving alone.
- `scrub`: compares groups of objects.
- `pending`, `conflicts`: the backlog and the conflicts that `status` reports.

The rules for directory entries are in `reconcile`. `mirror.heal` has the service that runs heals, and their log.
"""
