"""Locking across all replicas, and the fds that callers have open."""
