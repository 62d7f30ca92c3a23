"""Wine 8 aborts the process in the WMI queries of `platform`, which has a fallback."""

import sys

sys.modules["_wmi"] = None
