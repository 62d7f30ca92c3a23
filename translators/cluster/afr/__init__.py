"""cluster/afr: replication. Read the files in this order:

    afr                  every fop, in short: it reads, changes or locks
    settings             the options
    copies               the children, and what is known about each copy
    replica_set          what all parts share: the copies, and the parts that say which copies may be used
    assembly             makes the parts, and tells them about children that come and go
    changelog            the marks on disk, by which a copy blames others
    on_record            the record of which names and versions each copy missed
    verdict              the decisions about copies, as pure functions
    wanted_copies        how many copies of a file hold its bytes, by its name
    clocks               how far the clocks of the copies differ
    own_keys             the xattrs that callers cannot see

changes: how a change reaches all copies
    contents             bytes: the changes of one file share a transaction
    names                names: the changes of one directory share a transaction, where they may
    attributes           attributes: each change has its own transaction
    counters             xattrop from a mirror above: its dirty flags need no transaction
    transaction          lock, pre-op, changes, post-op, unlock
    unlocked             on local bricks the lock of a file is put off until a healer wants it
    one_message          lock and pre-op leave together, and so do post-op and unlock
    change               one change in it: wind the fop, and judge the answers
    plain_reply          the same for names, where nothing is to be judged
    last_names           a copy that has missed a new name of a file keeps the old one
    returned_copies      changes of files on copies that are back and not healed yet
    phases               runs the steps, and finishes them if the caller is cancelled
    open_transaction, open_transactions    transactions that stay open for the changes to come

reads: how a read finds a good copy
    reading              read from one good copy; if that fails, from the next
    inspecting           ask the copies of an object for their marks, and find the good ones
    strict               the copies that a quorum agrees on, for strict reads
    choice               which of several good copies is read
    glancing             what stands at a path, if all copies are good and say the same
    glances              the same for several paths, where other clients use the copies, too
    along_a_way          a whole path, with one question to each copy
    lookup, votes        the object at a name, and which copies decide if they differ
    competing            two versions at one name, each made while the other copy was away
    abandoned            tells the mark of a dead client from that of one at work
    interrupted          a server that went away in the middle of a change of names
    left_folders         a folder that a person has moved out of one disk
    usual_answer         the same where nothing is to be judged
    damaged_copies       no older copy is read in the place of a damaged one
    removed_files        open files that have lost their last name, but not on every copy
    sure_look            a name, while no client can change it
    without_gfid         gives a gfid to an object that a lookup finds without one
    listing              the directory of one child
    indices              read the heal indices of a child; serve their union to a mirror above
    listed_copies        learn from a listing which copies of its objects are good
    joined_listing, missing_names    the names of all copies in one listing
    names_beside         the names that a copy has for an object in one directory

locks: how a lock is taken on all children
    child_locks, held    for transactions and healers
    caller_locks         for callers above
    open_files           opens files again on children that come back
    application_locks    takes their fcntl locks again, too

children: which children take part
    identities, known_children    keep out wrong and empty disks
    milestones, older_disks    keep out older states: backups, snapshots; say which names only they have
    passed_without       finds an older state that has caught up while a copy was away
    accepting, advice    accept a child that a person wants to be filled
    new_copies           a copy that is new in the spec, and programs that do not know it yet
    filling              copies that are not complete yet, and so do not serve alone
    foreign              disks of other mirrors, which are not accepted by mistake
    next_step, strangers    what a person is told about children that are kept out
    farewells            a disk that has left, and may have what the others never had
    rivals, predecessors    an old disk beside its successor, or beside copies that have all been replaced since
    behind, left_behind, told_behind    a copy that misses what this program, or another one, has changed
    doing_without        tells the servers which copies this program does not count on, for `status`
    healed_by_others     such a copy, once another program has healed it
    same_brick           two children that reach one disk
    old_blame            the blame on an old disk that is only a part of a copy
    returning            what a copy that was forgotten may know better
    used_alone           until when two copies had the same
    absences             tells the log who has gone, and who is back
    left_out, forgetting    copies that the spec does not name, and copies that are taken out for good
    laggards             children that do not answer in time
    suspects             children that may have lost data with their power

healing: how copies become equal again
    crawl                finds what needs a heal, and runs the heals
    small_files, simple_files    heal many small files at once, and say which ones are simple enough
    missing_files                make small files that a copy lacks, with their contents
    disk_to_disk                 the same without fops, where all copies are local disks
    one_object           heals one object: contents, attributes and names, each under its lock
    healing              the steps that these share: look, blame, lock, take blame back
    names                heals the names of a directory
    judging_names, nameless    decide what is to stand at each name; give a gfid to files that a person put there
    places, marks_of_moves    put objects at their names, and move them between directories
    half_made            settles a change of names in which a client has died, before a caller builds on it
    deadlocks            one copy decides where directories wait for each other
    cut_files            files that a shard above has cut into blocks, which no heal can copy
    left_files           forgets files that a person has moved out of the only disks that had them
    removed_directories    forgets what copies missed in directories that are gone
    contents             heals bytes and attributes
    stand_ins, number_of_copies    say which copies hold no bytes; give each file as many copies as are wanted
    turns                the order in which the objects of one heal have their turn
    overlapping          one heal begins while another one waits for its disks
    progress             where a comparison of all files goes on that was interrupted
    waiting, forecast    count what waits for a heal, and what it will remove
    at_work, history     how far the present heal has come; when the last one ended
    pace                 how fast a heal may go
    examining, comparing    find copies that differ without a mark
    notes                what each copy has noted of an object beside its bytes
    unbroken             no long file is left half healed by a program that ends soon
    edits, counted_edits    follow what a person has edited on one disk, unless there are too many such files
    restored_marks       marks that a file has brought along from a backup
    later_writes         what a person has written on a disk after a change of unknown outcome
    resolving            decides between versions, as a person says
    keeping, whereabouts    keep a person's version under another name
    renamed_files        what a person has renamed on a disk that was away is not overwritten
    archives             what was moved away on one copy is not destroyed by changes at its old name on another
    versions             where such versions are, so that a person hears of them
    below                heals split-brain in an afr below, where another child is right
    power_loss           heals suspects
    damage               what the disk of a copy cannot read: the others have it on record until the disk is repaired
    unreadable           copies of which some bytes cannot be read
    missing_by_damage    a copy that misses nothing else is as good as before
    faults               exceptions that the healer does not expect end no program
    report               the result of a heal
"""

from .afr import Afr
from .healing.report import HealItem, HealReport

__all__ = ["Afr", "HealItem", "HealReport"]
