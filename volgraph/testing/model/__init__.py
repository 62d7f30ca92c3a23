"""Differential testing: apply thousands of random steps to both a translator and a plain directory."""
