"""The background work of `volgraph keep` and `volgraph serve`: keeping every mirror of a graph healthy.

daemon    runs the tasks for an open graph; state changes, systemd notifications and idle shutdown
events    structured log records, heal events and `--on-event`
reloads   SIGHUP, and the socket through which `volgraph reload` reaches a process; mounts use it too
schedule  periodic scrubs, and heals that nothing else would trigger
standby   the events and scrubs while another process owns the bricks
web       the status page, its JSON and its metrics; static files are in `browser/`
"""
