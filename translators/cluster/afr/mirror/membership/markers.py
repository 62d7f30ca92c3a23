"""Agreement between a spec and the mode that its bricks store (see `storage.strict.mode`)."""

import errno
from collections.abc import Awaitable, Generator, Sequence
from typing import Any

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Entries, Fd, Translator
from volgraph.graph.graph import sites_of
from volgraph.graph.helpers import NO_FILES
from volgraph.graph.status import SPEC, Remedy, refusal
from volgraph.graph.status.text import prose_list
from volgraph.translators.storage.changelog import AFR_PREFIX
from volgraph.translators.storage.strict.mode import BrickKind, Mode, ModeMarker, kind_of

from ..changelog import Field
from ..members import MODE_CONFLICTS, Reject, Rejection
from ..mode import CONVERT, Choice, MirrorMode, Reason
from ..replica_set import ReplicaSet
from ..superblock import MemberOrder

PAGE_BYTES = 4096

FACTS = {
    Reject.STRICT: "its brick follows the strict protocol, which the spec rules out",
    Reject.UNCONVERTED: "its brick has not been converted to strict-writes",
    Reject.CONVERTING: "its conversion to or from strict-writes is unfinished",
    Reject.RENAMED: "its brick belongs to a mirror with strict-writes that is named {error}",
    Reject.RESIZED: "its brick lists {error}, which the spec omits",
    Reject.UNKNOWN_MODE: "its mode marker is damaged, or is from a later release",
    Reject.NOT_A_BRICK: "strict-writes needs a volgraph brick or a relay of one, and its server exports something else",
}


def conflict_of(afr: ReplicaSet, child: int, marker: ModeMarker | None, member_list: Sequence[str]) -> Rejection | None:
    """Return why the spec must neither use nor overwrite a child, or None. A missing marker is left to admission."""
    if afr.mode.is_strict and kind_of(afr.children[child]) is BrickKind.OTHER:
        return Rejection(Reject.NOT_A_BRICK)
    if marker is None:
        return None
    pending = afr.replicas.keys.pending[: len(afr.children)]
    if afr._sites and any(Field.PENDING.key(site.name) in member_list for site in sites_of(afr)):
        return Rejection(Reject.CONVERTING)  # its superblock is not flattened yet
    is_converted_above = marker.mirror in afr.names_above  # a tree is being made one mirror
    if not is_converted_above and (conflict := conflict_with(marker, afr.stored_name, pending, member_list)):
        return conflict
    if marker.mode is Mode.CONVERTING:
        return Rejection(Reject.CONVERTING)
    if is_converted_above:
        return Rejection(Reject.STRICT, error=marker.mirror)
    return None if afr.mode.is_strict else Rejection(Reject.STRICT)


def conflict_with(marker: ModeMarker, name: str, pending: Sequence[str], members: Sequence[str]) -> Rejection | None:
    """Rule 44: return why a spec with this name and these pending keys can neither use nor convert a marked brick."""
    if marker.mode is Mode.UNKNOWN:
        return Rejection(Reject.UNKNOWN_MODE)
    if marker.mirror != name:
        return Rejection(Reject.RENAMED, error=marker.mirror)
    # A replica that only the spec lists counts as offline, so a majority of the spec is also one of the members.
    omitted = [key.removeprefix(AFR_PREFIX) for key in MemberOrder.of(pending, members).unconfigured]
    return Rejection(Reject.RESIZED, error=prose_list(omitted)) if omitted else None


def remedies_for(
    rejection: Rejection, name: str, others_serve: bool, mode: MirrorMode | None = None
) -> Sequence[Remedy]:
    """Return the next steps for one of the `FACTS`. If other replicas serve, the disk is wrong rather than the spec."""
    match rejection.reason:
        case Reject.CONVERTING:
            return [Remedy("unless the conversion is still running", CONVERT)]
        case Reject.UNKNOWN_MODE:
            return [Remedy("update volgraph")]
        case Reject.NOT_A_BRICK:
            export = Remedy(f"export a brick for {name}, or a protocol/client of one, with volgraph serve")
            return [export, Remedy("if its server runs a mirror, create a volume with all leaves in one strict mirror")]
        case Reject.UNCONVERTED if others_serve:
            return [Remedy.run(f"to fill {name} from the other replicas", "accept", name)]
        case Reject.RESIZED:
            update = Remedy(f"if {SPEC} is out of date, get the current one")
            forget = f"run volgraph forget with a spec that still lists {rejection.error}"
            if not others_serve:
                return [update, Remedy(f"to remove it, {forget}")]
            restored = f"if {name} is a backup from before a removal, give it an empty directory; then"
            return [Remedy(f"if a removal was interrupted, {forget}"), Remedy.run(restored, "accept", name)]
        case _ if others_serve:
            return [Remedy.run(f"mount the right disk for {name}; or give it an empty directory, then", "accept", name)]
        case Reject.RENAMED:
            return [Remedy(f"name the mirror {rejection.error} in {SPEC}")]
        case Reject.STRICT:
            return [
                _keep_strict(rejection, mode),
                Remedy("only to change to the blame rules, stop all clients; then", CONVERT),
            ]
    convert = Remedy("stop all clients; then", CONVERT)
    is_chosen = mode is not None and mode.choice is Choice.CHOSEN
    return [convert, Remedy(f"or remove option strict-writes from {SPEC}")] if is_chosen else [convert]


def _keep_strict(rejection: Rejection, mode: MirrorMode | None) -> Remedy:
    if tree := rejection.error:
        return Remedy(f"in {SPEC}, remove `strict-writes off` and other new options from {tree} and its sites")
    if mode is None or mode.obstacle is None:
        return Remedy(f"remove `option strict-writes off` from {SPEC}")
    if mode.obstacle.reason is Reason.OPTION:
        return Remedy(f"remove option {mode.obstacle.subject} from {SPEC}")
    return Remedy(f"list the bricks in {SPEC} as they were; `option strict-writes on` reports what is in the way")


def require_matching_mode(afr: ReplicaSet, leaving: int | None = None) -> None:
    """Before a membership change, raise EINVAL if the spec disagrees with a replica other than `leaving`."""
    members = afr.replicas.members
    is_unconverted = not any(member.marked_strict for member in members)
    reasons = MODE_CONFLICTS | {Reject.UNCONVERTED} if is_unconverted else MODE_CONFLICTS
    for child in sorted(members.rejected_as(*reasons) - {leaving}):
        name, rejection = members[child].name, members[child].rejection
        assert rejection is not None
        raise mode_refusal(rejection, name, bool(members.admitted), afr.mode)


def mode_refusal(
    rejection: Rejection, name: str, others_serve: bool = False, mode: MirrorMode | None = None
) -> OSError:
    fact = FACTS[rejection.reason].format(error=rejection.error)
    return refusal(errno.EINVAL, f"{name}: {fact}", *remedies_for(rejection, name, others_serve, mode))


def is_empty(node: Translator, call: Call) -> Generator[Awaitable[Any], Any, bool]:
    """Return whether a root has no entries, as part of a `monitor.Conversation`."""
    root = Fd(ROOT_GFID, is_dir=True)
    yield node.opendir(call, ROOT_LOC, root)
    try:
        page: Entries = yield node.readdir(call, root, PAGE_BYTES, 0)
    finally:
        node.release(root)
    return NO_FILES.issuperset(entry.name for entry in page.entries)
