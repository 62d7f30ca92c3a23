"""Membership: which replicas may serve, given wrong or rolled-back disks, stragglers and unclean shutdowns."""
