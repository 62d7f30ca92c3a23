"""The problems that a unify reports, each with its remedies.

A disk may hold the only copy of a file, whatever its id says. So no remedy erases one.
"""

from collections.abc import Sequence
from enum import StrEnum

from attrs import frozen

from volgraph.graph.status import SPEC, Code, Impact, Problem, Remedy, refusal
from volgraph.graph.status.text import prose_list


def run(purpose: str, *words: str, after: str = "", urgent: bool = False) -> Remedy:
    """Return the remedy `volgraph WORDS SPEC AFTER`."""
    return Remedy(purpose, ("volgraph", *words, SPEC, *filter(None, [after])), urgent=urgent)


def mount(name: str) -> Remedy:
    return Remedy(f"mount the right disk for {name}")


def accept(name: str, purpose: str = "only if the old disk is lost for good") -> Remedy:
    return Remedy.run(purpose, "accept", name)


def forget(name: str) -> Remedy:
    return Remedy.run(f"only if {name} is lost for good", "forget", name)


def as_error(code: int, problem: Problem) -> OSError:
    """Return the OSError for an errno that states a problem and carries its remedies."""
    return refusal(code, problem.message, *problem.remedies, cause=problem.code)


# --- quarantined children ---------------------------------------------------------------------------------------------


class Cause(StrEnum):
    """Why a child is quarantined. The values are problem codes; `membership` has the table that decides."""

    BLANK = Code.BLANK.value
    REPLACED = Code.REPLACED.value
    ROLLED_BACK = "rolled-back"
    OTHER_POOL = "other-pool"
    SAME_DISK = "same-disk"
    CLONED = "cloned"
    SAME_MIRROR = "same-mirror"
    SINGLE_REPLICA = "single-replica"
    UNREADABLE = Code.UNREADABLE.value


@frozen
class Quarantine:
    """The reason why a child that is up is not used."""

    cause: Cause
    detail: str = ""
    """The other child, pool or mirror that the cause refers to. For `UNREADABLE`, the error."""

    def problem(self, name: str) -> Problem:
        """Describe the quarantine of the child `name`."""
        other, right_disk = self.detail, mount(name)
        table: dict[Cause, tuple[str, *tuple[Remedy, ...]]] = {
            Cause.BLANK: ("its disk is not mounted or was replaced", right_disk, accept(name)),
            Cause.REPLACED: ("it has a different disk than before", right_disk, accept(name)),
            Cause.ROLLED_BACK: ("its disk was rolled back and has stale files", right_disk, accept(name)),
            Cause.OTHER_POOL: (
                f"its disk belongs to {other}",
                Remedy("mount each disk at its own directory"),
                Remedy(f"to move this disk to another pool, first drain it in {other}"),
            ),
            Cause.SAME_DISK: (
                f"it has the same disk as {other}",
                Remedy(f"correct the directory or server of {name} in {SPEC}"),
                Remedy("if it is a clone of that disk, list only one of the two"),
            ),
            Cause.CLONED: (
                f"its disk has the id of {other}",
                right_disk,
                accept(name, f"if {other} was copied onto this disk and its files are to stay"),
            ),
            Cause.SAME_MIRROR: (
                f"it is a replica of the same mirror as {other}",
                Remedy(f"make that mirror one child in {SPEC}, as each replica may have files that the other lacks"),
            ),
            Cause.SINGLE_REPLICA: (
                f"it is only one replica of the mirror {other} and may have stale files",
                Remedy(f"put the mirror back into {SPEC}"),
                accept(name, "to use this disk alone from now on"),
            ),
            Cause.UNREADABLE: (
                f"its root cannot be read: {other}",
                Remedy("check the disk; it is retried periodically"),
            ),
        }
        message, *remedies = table[self.cause]
        return Problem(self.cause.value, name, message, tuple(remedies), Impact.QUARANTINED)


# --- a namespace that cannot be used ----------------------------------------------------------------------------------


def lost_namespace(pool: str, child: str) -> Problem:
    adopt = Remedy.run("for a new pool, or if the namespace is lost for good", "adopt")
    remedies = Remedy("mount the disk that has the namespace"), adopt
    return Problem("namespace-lost", pool, f"the namespace of {pool} is empty, but {child} has files", remedies)


def older_namespace(pool: str) -> Problem:
    adopt = Remedy.run("if that one is lost, replace this namespace with an empty directory", "adopt")
    remedies = Remedy("mount the namespace that was used last"), adopt
    return Problem("namespace-rolled-back", pool, f"the namespace of {pool} is older than its disks", remedies)


def swapped_namespace(pool: str, child: str, namespace: str) -> Problem:
    remedy = Remedy(f"mount each disk at its own directory, or correct the directories in {SPEC}")
    return Problem("namespace-swapped", pool, f"the namespace of {pool} is on {child}, not on {namespace}", (remedy,))


def blank_namespace(name: str) -> Problem:
    """The namespace is offline on a blank disk. A running client does not adopt an empty directory."""
    adopt = Remedy.run(f"only if the disk of {name} is lost for good, stop all clients of the volume", "adopt")
    return Problem(Code.BLANK, name, f"the namespace {name} has a blank disk", (adopt,), Impact.OFFLINE)


# --- disks ------------------------------------------------------------------------------------------------------------


def new_disk(code: str, name: str) -> Problem:
    """A child is offline, as its disk is blank or was swapped."""
    return Problem(code, name, f"{name} does not have its former disk", (accept(name),), Impact.OFFLINE)


def left_out(name: str) -> Problem:
    remedies = Remedy(f"put {name} back into {SPEC}"), forget(name)
    return Problem(Code.LEFT_OUT, name, f"{name} is missing from {SPEC}, so its files cannot be read", remedies)


def stale_mirror(mirror: str, replica: str) -> Problem:
    message = f"{mirror} is running without {replica}, which may have newer files"
    return Problem(Code.MAY_BE_NEWER, replica, message, (Remedy(f"bring {replica} back"), forget(replica)))


def read_only_disk(pool: str, name: str) -> Problem:
    """The rescue is urgent, because any write may finish off a failing disk."""
    rescue = run(f"if the disk has errors, first save the files of {name}", "drain", after=name, urgent=True)
    return Problem("rescuable", pool, f"the disk of {name} is read-only", (rescue,))


def draining(pool: str, name: str) -> Problem:
    finish = run(f"to move all files off {name}", "drain", after=name)
    return Problem("draining", pool, f"{name} is being drained and gets no new files", (finish, undo_drain(name)))


def drained(pool: str, name: str) -> Problem:
    return Problem("drained", pool, f"{name} is drained", (Remedy(f"remove {name} from {SPEC}"), undo_drain(name)))


def undo_drain(name: str) -> Remedy:
    return run(f"to use {name} again", "drain", "--undo", after=name)


# --- files ------------------------------------------------------------------------------------------------------------


def lost_files(pool: str) -> Problem:
    return Problem(Code.LOST_FILES, pool, f"files may be lost in {pool}", (run("to list them", "heal"),))


def unfinished_adoption(pool: str, disks: Sequence[str]) -> Problem:
    where = prose_list(disks) or "its disks"
    message = f"{pool} may not show all files on {where}: their adoption is unfinished"
    remedies = Remedy.run("to list them", "heal", "--info"), Remedy.run("to add them to the pool", "adopt")
    return Problem(Code.ADOPTION_UNFINISHED, pool, message, remedies)


def duplicate_files(pool: str) -> Problem:
    message = f"two disks of {pool} may have different versions of a file"
    return Problem("duplicate-files", pool, message, (run("to list the versions and choose one", "heal"),))


def too_few_replicas(pool: str) -> Problem:
    message = f"some files in {pool} have fewer replicas than their pattern requires"
    return Problem("too-few-replicas", pool, message, (run("to move them to the disks of their pattern", "balance"),))
