"""Crash-consistency testing: the states in which a power loss may leave a disk.

- `check`: `check_crash_safety`, which tests a program against power loss, I/O errors and a full disk.
- `model`: the persistence rules, and the enumeration of crash states.
- `interception`: records a program's changes by patching Python's file functions.
- `calls`: numbers those calls and injects failures.
- `images`: reads a directory, and materializes a disk image.
- `report`: failure reports and the deadline for a program that hangs.
"""
