"""The fops of a posix brick, grouped by subject."""
