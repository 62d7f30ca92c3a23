"""Several programs on one local mirror.

The first program that opens it owns its disks, and opens a door: a unix socket beside each brick. The next one finds
the disks taken, goes through the door, and is a client of the owner's volume, with the rights of its own user.

    taking        at the start: own the disks, or attach to the program that has them
    description   is it the same volume? `plugin_code` and `plugin_settings` tell that of classes from outside volgraph
    door          the owner's side: clients, and questions about the volume
    attached      the client's side, a node in the place of the whole graph
    outliving     calls that wait for the next owner
    next_owner    who that is: `volgraph keep`, which one of the clients starts
    owners_volume the questions that an attached program asks: status, heal and the like
    asking        how one question travels
    answers       the work that each question takes, done by the owner
    report_json   what a heal has done, as JSON
"""

from .owners_volume import owner_of, state_of

__all__ = ["owner_of", "state_of"]
