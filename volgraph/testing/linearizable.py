"""Public import path of the linearizability checker."""

from .simulation.linearizability import *  # noqa: F403
