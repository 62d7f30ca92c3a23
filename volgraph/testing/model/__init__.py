"""Differential testing: apply thousands of random steps to both a translator and a plain directory.

- `runner`: `check_against_directory`, which runs, compares and shrinks.
- `steps`: the steps and their generation.
- `subject`: runs a step on the stack under test.
- `reference`: runs a step on the local file system.
- `rules`: the permitted differences.
"""
