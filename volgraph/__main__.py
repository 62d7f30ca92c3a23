"""The entry point for `python -m volgraph`."""

import sys

from .command import main

sys.exit(main())
