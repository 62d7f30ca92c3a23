"""The entry point for `python -m volgraph`."""

import sys

from .cli.main import main

sys.exit(main())
