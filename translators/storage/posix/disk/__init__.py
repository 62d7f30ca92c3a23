"""The on-disk format of a posix brick, and the operations that maintain it."""
