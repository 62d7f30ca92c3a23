"""A model of rules 65 to 67: one object on a brick whose machine is reverted to snapshots, and on a peer.

The peer has every change. While both are admitted, the brick's copy must have them too, or be unverified. Its own marks
never help. One client advances the generation, and another admits and heals. Run it to search the rules and each wrong
version:

    python -m tests.support.models.strict_snapshots
"""

from typing import NamedTuple

import attrs

from tests.support.models.strict_object_search import exhaust

WRONG_VERSIONS = {
    "own-marks": "compare only what the brick itself has marked",
    "unreleased": "let a checkpoint drop a mark that was not released",
    "no-seal": "release all marks, also those made since the generation began to advance",
    "seal-dirty": "seal the mark of a dirty copy",
    "catch-up": "advance the generation of a brick that has reconnected since the seal",
    "release-suspect": "release marks while a replica is suspect",
    "release-reconnected": "release marks although a replica has reconnected since the seal",
    "trust-forgets": "stop awaiting an offline peer once the brick is trusted",
    "stale-trust": "trust a brick that has absorbed marks since its unverified copies were listed",
}


class Brick(NamedTuple):
    lacks: bool = False
    """It lacks a change that it has once had."""
    generation: int = 0
    suspect: bool = False
    unverified: bool = False
    awaits: bool = False
    stores_awaits: bool = False
    admitted: bool = True


class Snapshot(NamedTuple):
    lacks: bool
    generation: int


class Peer(NamedTuple):
    online: bool = True
    dirty: bool = False
    stored: bool = False
    """The mark on its disk."""
    sealed: bool = False
    unsealed: bool = False
    has_token: bool = False
    recorded: int = 0
    """The brick's generation."""
    durable: int = 0
    """The value of `recorded` after a power loss."""


class State(NamedTuple):
    brick: Brick = Brick()
    peer: Peer = Peer()
    snapshot: Snapshot | None = None
    advance: str = ""
    """The last step of the client that advances the generation."""
    number: int = 0
    """The generation that it has passed."""
    has_reconnected: bool = False
    reply: bool | None = None
    """The peer's mark, as the other client has read it on the brick's present connection."""
    listed: bool | None = None
    """The brick's `awaits` when the healer found no unverified copy."""

    def with_brick(self, **changes):
        return self._replace(brick=self.brick._replace(**changes))

    def with_peer(self, **changes):
        return self._replace(peer=self.peer._replace(**changes))

    @property
    def has_both(self):
        return self.brick.admitted and self.peer.online


@attrs.frozen
class SnapshotsModel:
    wrong: str = ""
    generations: int = 2

    def births(self):
        return [("a new mirror", State())]

    def canonical(self, state):
        return state

    renamed = canonical

    def violation(self, state):
        is_stale = state.brick.lacks and not state.brick.unverified
        return "a reverted copy counts as current" if state.has_both and is_stale else ""

    def steps(self, state, any_order=False):
        for steps in (self.changes, self.advances, self.admissions, self.faults):
            yield from steps(state)

    def changes(self, state):
        marked = state.with_peer(stored=True, unsealed=True)
        if state.has_both and state.brick.unverified:
            yield "recovery", self.changed(marked).with_brick(lacks=False, unverified=False)
        elif state.has_both and not state.peer.dirty:
            yield "pre-op", marked.with_peer(dirty=True)
        elif state.has_both:
            yield "write", self.changed(state)
        if state.peer.dirty:
            yield "post-op", marked.with_peer(dirty=False)

    def changed(self, state):
        return state._replace(snapshot=state.snapshot and state.snapshot._replace(lacks=True))

    # --- rule 65 ------------------------------------------------------------------------------------------------------

    def advances(self, state):
        brick, peer = state.brick, state.peer
        is_needed = (peer.sealed or peer.unsealed) and self.wrong != "unreleased"
        stays = is_needed or peer.dirty
        after = state.with_peer(durable=peer.recorded)
        yield "checkpoint", after if stays else after.with_peer(stored=False, sealed=False, unsealed=False)
        if state.advance:
            yield "the client exits", state._replace(advance="", number=0, has_reconnected=False)
        elif state.has_both and brick.generation < self.generations:
            stays = peer.dirty and self.wrong != "seal-dirty"
            after = state.with_peer(sealed=peer.sealed or peer.unsealed, unsealed=stays, has_token=True)
            yield "seal", after._replace(advance="sealed")
        if state.advance == "sealed":
            number = brick.generation + 1
            if not state.has_reconnected or self.wrong == "catch-up":
                yield "increment", state.with_brick(generation=number)._replace(advance="passed", number=number)
        elif state.advance == "passed":
            yield "record", state.with_peer(recorded=max(peer.recorded, state.number))._replace(advance="recorded")
        elif state.advance == "recorded" and self.may_release(state):
            yield "the client decides to release", state._replace(advance="releasing")
        elif state.advance == "releasing" and peer.has_token:
            yield "release", state.with_peer(sealed=False, unsealed=peer.unsealed and self.wrong != "no-seal")

    def may_release(self, state):
        """The client learns that a brick is suspect only after it has seen that reconnect."""
        if state.has_reconnected:
            return self.wrong == "release-reconnected"
        return not state.brick.suspect or self.wrong == "release-suspect"

    # --- rules 66 and 67 ----------------------------------------------------------------------------------------------

    def admissions(self, state):
        brick, peer = state.brick, state.peer
        is_marked = (peer.sealed or peer.unsealed) and self.wrong != "own-marks"
        if not peer.online:
            yield "the brick is admitted without the peer", state.with_brick(admitted=True)
            yield "the peer returns", state.with_peer(online=True).with_brick(admitted=False)
        elif not brick.admitted and state.reply is None:
            if brick.generation >= peer.recorded:  # otherwise it is quarantined
                yield "probe", state._replace(reply=is_marked)
        elif not brick.admitted and brick.awaits:
            is_new = state.reply
            after = state.with_brick(awaits=False, unverified=brick.unverified or is_new)
            yield "absorb", after.with_brick(suspect=True) if is_new else after.with_brick(stores_awaits=brick.suspect)
        elif not brick.admitted:
            yield "admit", state.with_brick(admitted=True)._replace(reply=None)
        if brick.admitted and brick.suspect and not brick.unverified:
            yield "the healer finds nothing", state._replace(listed=brick.awaits)
        if state.listed is not None and (state.listed == brick.awaits or self.wrong == "stale-trust"):
            awaits = brick.awaits and self.wrong != "trust-forgets"
            after = state.with_brick(suspect=False, unverified=False, awaits=awaits, stores_awaits=awaits)
            yield "trust", after._replace(listed=None)

    # --- faults -------------------------------------------------------------------------------------------------------

    def faults(self, state):
        brick, peer = state.brick, state.peer
        yield "snapshot", state._replace(snapshot=Snapshot(brick.lacks, brick.generation))
        offline = state._replace(has_reconnected=bool(state.advance), reply=None, listed=None)
        if state.snapshot is not None:
            yield "revert", offline._replace(brick=Brick(*state.snapshot, suspect=True, awaits=True, admitted=False))
        awaits = brick.suspect or brick.stores_awaits
        yield "the brick restarts", offline.with_brick(unverified=False, awaits=awaits, admitted=False)
        offline = state._replace(reply=None).with_peer(online=False)
        yield "the peer disconnects", offline
        restarted = offline.with_peer(sealed=peer.stored, unsealed=False, has_token=False)
        yield "the peer loses power", restarted.with_peer(recorded=peer.durable)


if __name__ == "__main__":
    print(f"the rules: {exhaust(SnapshotsModel())}")
    for name in WRONG_VERSIONS:
        print(f"{name}: {exhaust(SnapshotsModel(name))}")
