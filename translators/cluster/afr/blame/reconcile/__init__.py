"""The rules that decide which object belongs at a name when replicas differ, for readers and the healer alike.

- `entry`: the rules. They do no I/O.
- `queries`: answers their queries from the replicas.
- `databases`: finds a database and its logs that must not be judged name by name.
"""
