"""Translators for debugging and fault injection.

`trace` logs fops, `io_stats` counts them, `delay_gen` delays them and `error_gen` fails them. `fop_choice` has the
options that select fops.
"""
