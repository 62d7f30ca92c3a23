"""Record formats and helpers that several translators share."""
