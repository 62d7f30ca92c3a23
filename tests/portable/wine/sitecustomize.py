"""Wine 8 aborts the process in two calls, for which `platform` and `shutil` have fallbacks."""

import _winapi
import sys

import python315  # noqa: F401

sys.modules["_wmi"] = None
del _winapi.CopyFile2
