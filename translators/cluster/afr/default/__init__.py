"""The default protocol."""
