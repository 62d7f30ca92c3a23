"""Fault sweeps: run one replicated change under every fault schedule."""
