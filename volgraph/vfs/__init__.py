"""The path-based file API of `Volume`, built on fops."""
