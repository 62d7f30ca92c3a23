"""The background work of `volgraph keep` and `volgraph serve`: keeping every mirror of a graph healthy.

daemon    runs the tasks for an open graph; state changes, systemd notifications and idle shutdown
events    structured log records, heal events and `--on-event`
httpd     a minimal HTTP server
loopback  the reload socket on systems other than Linux
metrics   the Prometheus text format
reloads   SIGHUP, and the socket through which `volgraph reload` and `top` reach a process; mounts use it too
schedule  periodic scrubs, and heals that nothing else would trigger
standby   the events and scrubs while another process owns the bricks
traffic   the profile of the process, with its servers and clients
web       the status page and its JSON; static files are in `browser/`
"""
