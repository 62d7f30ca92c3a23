"""Base classes for writing translators."""
