"""Deployments: the directories that `init --deploy` writes, and `renew` maintains.

    plan        the specs of a deployment, and the choices that they make
    layout      the files of each host
    authority   the certificate authority
    credentials the TLS files and options of a client or server, which plain `init` uses too
    units       the systemd units
    install.sh  the script that installs one directory
    renew       the command that issues certificates later
    plain       the same for a volume of plain `init`
    resize      adding and removing servers in a directory that exists
    replicas    editing the replicas in the text of a spec

No host has to be first. The first client that reaches every brick creates the mirror, as always. That cannot happen
again on unmounted disks, because only the install script formats a brick, and no server starts without one.
"""
