"""The read path: lookups, listings and reads, served from replicas that have missed nothing."""
