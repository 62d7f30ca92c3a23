"""Public import path of the translator contracts."""

from .contracts.conformance import contracts as contracts
