"""Public import path of the linearizability checker."""

from .playing.linearizable import *  # noqa: F403
