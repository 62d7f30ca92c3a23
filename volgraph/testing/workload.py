"""Public import path of workloads and faults."""

from .simulation.plan import *  # noqa: F403
