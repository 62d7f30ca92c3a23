"""Self-heal: finding replicas that differ and bringing them back in sync."""
