"""Translators that trace, delay or fail fops."""
