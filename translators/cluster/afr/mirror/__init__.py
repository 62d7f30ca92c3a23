"""What both replication protocols share. This package imports neither."""
