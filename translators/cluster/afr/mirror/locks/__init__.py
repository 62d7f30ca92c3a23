"""Locking across all replicas, and the fds that callers have open.

held           a context manager that locks several replicas, for healers and some reads
forwarded      locks taken for callers above, on all online replicas or on none
posix          applications' fcntl locks, and their recovery after a reconnect
open_fds       open fds, which are reopened on replicas that reconnect
"""
