"""Wine 8 aborts the process in two calls, for which `platform` and `shutil` have fallbacks."""

import _winapi
import sys

sys.modules["_wmi"] = None
del _winapi.CopyFile2
