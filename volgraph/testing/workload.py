"""Public import path of workloads and faults."""

from .playing.workload import *  # noqa: F403
