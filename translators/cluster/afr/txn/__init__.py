"""Write transactions: lock, pre-op, change, post-op with blame for replicas that missed it, and unlock."""
