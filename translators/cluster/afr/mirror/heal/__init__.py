"""What the healers of both protocols share.

service           when heals run, and who is notified
turns             one healer at a time among the clients
decisions         the log of what heals change, and why
attributes        which attributes are replicated, and which stay with a host
compare           comparison of attributes
conflict_copies   the names and the list of saved versions
history           the heal history and the scrub cursor
throttle          rate limiting, progress and pipelining
"""
