"""cluster/afr: synchronous replication with quorum and self-heal.

Core, in reading order:

    afr                  the fop table
    settings             the options
    copies               online replicas and cached per-object state
    replica_set          state and interfaces shared by all components
    assembly             construction, child events and operator commands
    changelog            on-disk pending counters and dirty flags
    on_record            the change journal: missed entries and their pre-images
    verdict              quorum, blame and heal direction, as pure functions
    wanted_copies        per-file replica counts and arbiters
    clocks               clock skew between replicas
    own_keys             reserved xattrs, hidden from callers

changes: write transactions

    contents             data writes, which share a transaction per file
    names                entry operations, which share a transaction per directory where possible
    attributes           metadata changes, one transaction each
    counters             xattrops from a mirror above, whose dirty flags need no transaction
    transaction          lock, pre-op, changes, post-op, unlock
    unlocked             deferred locking on local bricks
    one_message          compound calls: lock with pre-op, post-op with unlock
    change               one fop within a transaction, and its verdict
    plain_reply          fast path for entry operations with unanimous replies
    last_names           keeps the old name on a replica that missed a new link
    returned_copies      writes to replicas that are back online but not yet healed
    phases               runs the steps, and completes them if the caller is cancelled
    open_transaction, open_transactions    eager locks

reads: finding a good copy

    reading              read from one good replica, with failover
    inspecting           probe an object's changelogs to find the good copies
    strict               quorum reads
    choice               read replica selection
    glancing             fast path resolution when all replicas are good and agree
    glances              batched path resolution for replicas shared with other clients
    along_a_way          path-checked lookup, with one call per replica
    lookup, votes        entry lookup, and voting when replicas disagree
    competing            two versions of one entry, each created while the other replica was offline
    abandoned            distinguishes the dirty flag of a dead client from that of a live one
    interrupted          a server that went offline during an entry operation
    left_folders         directories moved out of one brick out of band
    usual_answer         lookup fast path for unanimous replies
    damaged_copies       prevents reading a stale copy in place of a corrupt one
    removed_files        open files unlinked on only some replicas
    sure_look            lookup under the entry lock
    without_gfid         assigns a gfid to an object found without one
    listing              directory listing of one replica
    indices              heal indices of a replica, and their union for a mirror above
    listed_copies        learns the good copies of entries from a listing
    joined_listing, missing_names    merged listing of all replicas
    names_beside         a replica's names for an object within one directory

locks: locking on all replicas

    child_locks, held    internal locks of transactions and healers
    caller_locks         locks forwarded for callers above
    open_files           reopens fds on replicas that reconnect
    application_locks    fcntl locks, and their recovery after a reconnect

children: membership

    identities, known_children    replica UUIDs and admission; rejects blank and wrong disks
    milestones, older_disks    generation numbers; detects rolled-back replicas and their unique entries
    passed_without       solo runs; detects a rolled-back replica whose generation has caught up
    accepting, advice    accepting a rejected replica for resync
    new_copies           a replica added to the spec, and clients that do not know it yet
    filling              resyncing replicas, which must not serve alone
    foreign              guards against accepting a disk of another mirror
    next_step, strangers    operator hints for rejected replicas
    farewells            tombstones of removed replicas
    rivals, predecessors    a replaced disk that reappears
    behind, left_behind, told_behind    outdated replicas, which missed changes of this or another client
    doing_without        advertises on the servers which replicas this client is not using, for `status`
    healed_by_others     detects that another client has healed an outdated replica
    same_brick           detects two children that reach one brick
    old_blame            blame stored on an old, incomplete disk
    returning            newer changes on a removed replica that returns
    used_alone           when two replicas diverged
    absences             logs replicas going offline and returning
    left_out, forgetting    replicas missing from the spec, and permanent removal
    laggards             fencing of stragglers
    suspects             replicas that may have lost data in an unclean shutdown

healing: self-heal

    crawl                the self-heal daemon: finds and runs pending heals
    small_files, simple_files    batch heal of small files, and which files qualify
    missing_files        creates missing small files with their contents
    disk_to_disk         the same, bypassing fops when all replicas are local
    one_object           heals one object's data, metadata and entries, each under its lock
    healing              shared steps: inspect, blame, lock, clear blame
    names                entry heal
    judging_names, nameless    decides each entry; assigns gfids to files added out of band
    places, marks_of_moves    places objects at their names and moves them between directories
    half_made            resolves the in-doubt entry operation of a dead client before a caller builds on it
    deadlocks            breaks rename cycles between directories
    cut_files            sharded files, which a heal cannot copy
    left_files           forgets files moved out of band from the only bricks that held them
    removed_directories  drops the journal entries of removed directories
    contents             data and metadata heal
    stand_ins, number_of_copies    assigns arbiters and enforces per-file replica counts
    turns                the heal queue
    overlapping          starts one heal while another waits for its disks
    progress             the scrub cursor
    waiting, forecast    counts pending heals and predicts removals
    at_work, history     progress of the current heal; time of the last one
    pace                 throttling
    examining, comparing    finds copies that differ without changelog counters
    notes                per-object metadata that each replica stores besides the data
    unbroken             keeps a short-lived process from leaving a large file half healed
    edits, counted_edits    propagates out-of-band edits, unless there are too many
    restored_marks       changelog counters restored from a backup along with a file
    later_writes         out-of-band writes after a change with an unknown outcome
    resolving            split-brain resolution by operator policy
    keeping, whereabouts    saves conflict copies
    renamed_files        protects files renamed out of band on an offline replica
    archives             protects a file renamed on one replica from changes at its old name on another
    versions             records conflict copies for the operator
    below                heals split-brain in a nested afr from another replica
    power_loss           heals unclean replicas
    damage               keeps unreadable objects journaled until the disk is repaired
    unreadable           copies with unreadable ranges
    missing_by_damage    a replica that lacks only damaged objects is not outdated
    faults               contains unexpected exceptions in the healer
    report               the result of a heal
"""

from .afr import Afr
from .report import HealItem, HealReport

__all__ = ["Afr", "HealItem", "HealReport"]
