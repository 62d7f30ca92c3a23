#!/bin/sh
# Written by `volgraph init --deploy`.
set -eu

# SETTINGS

usage() {
    cat <<END
usage: install.sh [--existing | --new-disk] [--no-start] [--group GROUP] [[USER@]HOST]

Install this directory in $home, and start its units: here, or on HOST through ssh.
Run it again to load renewed certificates or an edited spec.

  --existing     take brick directories that have files, and start no keeper or mount yet
  --new-disk     format the empty directories of bricks whose disks were replaced
  --no-start     start no unit, and only reload those that are running
  --group GROUP  let GROUP read the clients' spec and secrets, until --group root is given

VOLGRAPH names the volgraph executable. DESTDIR is a prefix for /etc.
END
}

say() { printf '%s\n' "$1"; }

warn() { say "install.sh: warning: $1" >&2; }

fail() { # FACT HINT...
    say "install.sh: $1" >&2
    shift
    for hint; do say "hint: $hint" >&2; done
    exit 1
}

quote() { printf "'%s'" "$(say "$1" | sed "s/'/'\\\\''/g")"; }

has_files() {
    [ -d "$1" ] || return 1
    entries=$(ls -A "$1") || fail "cannot list $1"
    [ -n "$entries" ] && [ "$entries" != lost+found ]
}

install_remotely() {
    script='d=$(mktemp -d) || exit; trap "rm -rf \"$d\"" EXIT; tar -xmof - -C "$d" || exit'
    script="$script"'; [ "$(id -u)" = 0 ] || set -- sudo; "$@" env'
    script="$script VOLGRAPH=$(quote "${VOLGRAPH:-}") sh \"\$d/install.sh\" $option $no_start"
    [ -z "$group" ] || script="$script --group $(quote "$group")"
    tar -cf - install.sh $files | ssh "$host" "sh -c $(quote "$script")"
}

find_volgraph() {
    [ -z "${VOLGRAPH:-}" ] || [ -x "$VOLGRAPH" ] || fail "$VOLGRAPH is not executable"
    for volgraph in "${VOLGRAPH:-}" "$(readlink "$etc/volgraph")" "$(command -v volgraph)" \
        /opt/volgraph/bin/volgraph /usr/local/bin/volgraph ~/.local/bin/volgraph; do
        if [ -f "$volgraph" ] && [ -x "$volgraph" ] && [ "$volgraph" != "$etc/volgraph" ]; then
            case $volgraph in /*) return ;; *) fail "$volgraph is not an absolute path" ;; esac
        fi
    done
    fail "volgraph is not installed on this host" "install it, or set VOLGRAPH to the path of its executable"
}

check_host() { # only a warning, because of NAT
    command -v getent >/dev/null && command -v ip >/dev/null || return 0
    for address in $(getent ahosts "$server" | cut -d ' ' -f 1); do
        case $(ip route get "$address" 2>/dev/null) in local*) return ;; esac
    done
    warn "$server does not resolve to this host: unless it is behind NAT, this is the script of another server"
}

# --- files: $state has each one as it was last installed, which shows on which side it has changed since

target_of() {
    case $1 in *.service) say "$system/$1" ;; *) say "$etc/$1" ;; esac
}

is_edited() {
    target=$(target_of "$1")
    [ -e "$target" ] && ! cmp -s "$target" "$1" && ! cmp -s "$target" "$state/$1"
}

in_effect() { if is_edited "$1"; then say "$target"; else say "$1"; fi; }

check_certificate() { # STEM VERIFY_OPTION...
    certificate=$(in_effect "$1.pem") key=$(in_effect "$1.key") restore="restore $1.pem and $1.key from a backup"
    shift
    openssl verify -trusted ca.pem "$@" "$certificate" >/dev/null ||
        fail "$certificate is not valid here, so nothing was installed" \
            "if it has expired, run: volgraph renew DIR" "otherwise check this host's clock, or $restore"
    [ "$(openssl x509 -in "$certificate" -noout -pubkey)" = "$(openssl pkey -in "$key" -passin pass: -pubout)" ] ||
        fail "$certificate does not match $key, so nothing was installed" "$restore"
}

check_files() {
    if [ -s "$state/format" ] && [ "$(cat "$state/format")" != $state_format ]; then
        fail "$etc was installed by a later release" "use the install script of that release"
    fi
    if [ -e "$etc/ca.pem" ] && ! cmp -s ca.pem "$etc/ca.pem"; then
        fail "$etc belongs to another deployment" "to replace it, stop and remove its units, and move $etc away"
    fi
    for file in $files; do
        if is_edited "$file" && ! cmp -s "$file" "$state/$file"; then
            fail "$target has changes that $file would overwrite" "make the two equal, or move $target away"
        fi
    done
    case $server in *:*) kind=ip ;; *[!0-9.]*) kind=hostname ;; *.*.*.*) kind=ip ;; *) kind=hostname ;; esac
    for file in $files; do
        case $file in
        client.pem) check_certificate client -purpose sslclient ;;
        server-*.pem) check_certificate "${file%.pem}" -purpose sslserver -verify_$kind "$server" ;;
        esac
    done
    "$volgraph" check $specs >/dev/null || fail "nothing was installed"
}

note_local_brick() { [ -n "$4" ] || has_local_brick=true; }

servers_in() { grep remote-host "$1" || true; }

opens() { # a mirror that waits for a majority of filled replicas is down but opens, and this host may have one
    "$volgraph" status --wait 20 --format json "./$spec" | grep -q '^  "state": "up"'
}

check_new_servers() { # a spec that omits a member, or lists too many others, would not be served after a reboot
    [ -z "$no_start" ] && [ "$option" != --existing ] && ! $has_local_brick || return 0
    [ -n "$clients" ] && [ -e "$etc/$spec" ] && ! is_edited "$spec" || return 0
    [ "$(servers_in "$spec")" != "$(servers_in "$etc/$spec")" ] || return 0
    opens && return
    "$volgraph" status "./$spec" >&2 && return
    fail "the volume does not open with the servers in the new $spec, so nothing was installed" \
        "first start the servers that it lists, and forget those that it omits"
}

put() { # MODE SOURCE TARGET [GID]
    cmp -s "$2" "$3" && return
    cat "$2" >"$3.installing"
    [ -z "${4:-}" ] || chgrp "+$4" "$3.installing"
    chmod "$1" "$3.installing"
    sync "$3.installing"
    mv -f "$3.installing" "$3"
}

needs_restart() { # UNIT; systemd applies its dependencies without one
    [ -e "$system/$1" ] && [ "$(sed '1,/^\[Service]/d' "$1")" != "$(sed '1,/^\[Service]/d' "$system/$1")" ]
}

install_files() {
    for file in $files; do
        if is_edited "$file"; then
            warn "keeping $target, which was edited on this host"
            continue
        fi
        case $file in
        *.service)
            ! needs_restart "$file" || warn "$file has changed; to apply that, run: systemctl try-restart $file"
            put 644 "$file" "$target"
            ;;
        *)
            if [ "$file" = "$spec" ] && [ -e "$target" ] && ! cmp -s "$file" "$target"; then
                put 600 "$target" "$state/previous-spec"
                has_new_spec=true
            fi
            put_private "$file" "$file"
            ;;
        esac
        put 600 "$file" "$state/$file"
    done
    ln -sfn "$volgraph" "$etc/volgraph"
}

restore_spec() {
    put_private "$state/previous-spec" "$spec"
    put 600 "$state/previous-spec" "$state/$spec"
    sync "$state" "$etc"
}

# --- the group that may read the clients' files: $state has its ID, which is 0 for none

find_group() {
    case $group in
    '') [ ! -s "$state/group" ] || gid=$(cat "$state/group") ;;
    *[!0-9]*) gid=$(getent group "$group" | cut -d : -f 3) ;;
    *) gid=$group ;;
    esac
    [ -n "$gid" ] && [ ${#gid} -le 10 ] && [ "$gid" -lt 4294967295 ] ||
        fail "this host has no group $group" "to create it, run: groupadd $(quote "$group")"
    [ -n "$group" ] && [ "$gid" -ne 0 ] || return 0
    [ -n "$clients" ] || fail "--group needs the clients' spec, which this server does not have"
    ! $has_local_brick || fail "only root can open the local brick in $spec" "let other users work in $mount_point"
}

is_for_clients() {
    case $1 in "$spec" | ca.pem | client.pem | client.key | server-units) ;; *) false ;; esac
}

put_private() { # SOURCE NAME
    if [ "$gid" -ne 0 ] && is_for_clients "$2"; then put 640 "$1" "$etc/$2" "$gid"; else put 600 "$1" "$etc/$2"; fi
}

apply_group() { # also to the files that are unchanged, or were edited on this host
    [ -n "$group" ] || [ "$gid" -ne 0 ] || { chmod 700 "$etc" && return; }
    say "$gid" >"$state/group"
    if [ "$gid" -ne 0 ]; then access=g=rX; else access=g=; fi
    for path in "$etc" "$etc"/*; do
        if [ "$path" = "$etc" ] || is_for_clients "${path##*/}"; then
            [ "$gid" -eq 0 ] || chgrp "+$gid" "$path"
            chmod "$access,o=" "$path"
        fi
    done
}

# --- bricks: each is formatted once, so that a later run cannot take an unmounted disk for a new one

was_formatted() { ! $is_new || [ -e "$state/$3.$2.formatted" ]; }

check_brick() {
    if was_formatted "$@"; then
        if [ "$option" = --new-disk ] && [ ! -d "$1/.glusterfs" ] && has_files "$1"; then
            fail "$1 is not empty" "move its files away"
        fi
    elif has_files "$1"; then
        if [ -d "$1/.glusterfs" ]; then
            [ "$option" = --existing ] || fail "$1 is already a brick" \
                "if it belongs to this deployment, as after reinstalling the host, add --existing" \
                "to deploy an existing volume, give its spec to init --deploy, without members"
        elif $is_tree; then
            fail "$1 is not empty" "start a tree with empty directories, and copy the files into its mount"
        elif [ "$option" != --existing ]; then
            fail "$1 is not empty" "to replicate its files, first install every host with --existing"
        fi
    elif [ ! -d "$(dirname "$1")" ]; then
        fail "$(dirname "$1") does not exist" "mount its disk, or run: mkdir -p $(quote "$1")"
    fi
}

format_brick() ( # fails if a disk in /etc/fstab is not mounted
    if [ "$option" = --new-disk ] && [ -n "$4" ]; then # a running server would keep waiting for the old disk
        systemctl stop "$4" || exit
    fi
    unguarded=$etc/.formatting.$3
    trap 'rm -f "$unguarded"' EXIT
    sed '/^[[:space:]]*option[[:space:]]*auto-format[[:space:]]/d' "$3" >"$unguarded" &&
        "$volgraph" stat --top "$2" "$unguarded:/" >/dev/null
)

prepare_brick() {
    if [ ! -d "$1/.glusterfs" ]; then
        if was_formatted "$@" && [ "$option" != --new-disk ]; then
            warn "$1 is not a brick, so it stays offline: mount its disk, or add --new-disk if it was replaced"
            status=1
            return
        fi
        [ -d "$1" ] || mkdir -m 755 "$1"
        if ! format_brick "$@"; then
            warn "$1 was not formatted, so it stays offline"
            status=1
            return
        fi
        say "formatted $1, on the file system at $(stat -L -c %m "$1")"
        [ "$option" != --new-disk ] || say "hint: to fill it, follow: volgraph status $home/$spec"
    fi
    : >"$state/$3.$2.formatted"
    disk=$(stat -L -c %m "$1")
    if [ -n "$4" ] && [ "$disk" != / ]; then # systemd does not retry a unit whose disk was late
        wants=$system/$(systemd-escape --path --suffix=mount "$disk").wants
        (umask 022 && mkdir -p "$wants")
        ln -sf "../$4" "$wants/$4"
    fi
}

# --- the mount point: while the volume is not mounted, even root cannot write there

is_mounted() { findmnt --mountpoint "$mount_point" >/dev/null; }

check_mount_point() {
    if is_mounted; then
        [ -e "$state/mount-point" ] || fail "something is mounted at $mount_point" "unmount it"
    elif has_files "$mount_point"; then
        fail "the mount point $mount_point is not empty" "move its files away"
    fi
}

protect_mount_point() {
    is_mounted && return
    (umask 022 && mkdir -p "$mount_point")
    ( # a waiting unit may mount at any moment, and the volume's root must keep its mode
        cd "$mount_point"
        is_mounted && exit
        [ "$(stat -c %a .)" = 0 ] || chmod 00000 . || true
        chattr +i . || warn "root can write to $mount_point while it is not mounted, because chattr +i has failed"
    )
    : >"$state/mount-point"
}

# --- units

start() { # UNIT [--no-block]
    systemctl --quiet enable "$1"
    if systemctl --quiet is-active "$1"; then
        systemctl reload "$1" && say "reloaded $1" && return
        is_refused=true
    elif [ -n "$no_start" ]; then
        say "did not start $1" && return
    else
        systemctl restart "$@" && say "started $1${2:+ in the background}" && return
    fi
    warn "$1 has failed; run: journalctl -u $1"
    status=1
}

start_clients() {
    is_refused=false
    for unit in $clients; do start "$unit" --no-block; done
    $is_refused && $has_new_spec || return 0
    restore_spec
    for unit in $clients; do # another process may have taken the new spec
        ! systemctl --quiet is-active "$unit" || systemctl reload "$unit" || true
    done
    fail "the new $spec was refused, so the previous one is installed again" \
        "if the change needs a conversion, stop the keepers and mounts, and add --no-start"
}

start_units() {
    systemctl daemon-reload
    for unit in $servers; do start "$unit"; done
    if [ "$option" != --existing ]; then
        start_clients
        return
    fi
    for unit in $clients; do systemctl --quiet disable --now "$unit"; done
    say "hint: for a new volume, once all hosts are installed with --existing, run: volgraph init --resume $home/$spec"
    say "hint: then run install.sh again without --existing"
}

option='' no_start='' group='' host='' status=0
while [ $# -gt 0 ]; do
    word=$1
    shift
    case $word in
    --no-start) no_start=$word ;;
    --group) case ${1:-} in '' | -*) false ;; *) group=$1 && shift ;; esac ;;
    -h | --help) usage && exit ;;
    --existing | --new-disk) [ -z "$option" ] && option=$word ;;
    '' | -*) false ;;
    *) [ -z "$host" ] && host=$word ;;
    esac || { usage >&2 && exit 2; }
done
CDPATH='' cd -- "$(dirname -- "$0")"
for file in $files; do [ -r "$file" ] || fail "cannot read $file" "copy the whole directory"; done
if [ -n "$host" ]; then
    install_remotely
    exit
fi

etc=${DESTDIR:-}$home system=${DESTDIR:-}/etc/systemd/system
state=$etc/.installed state_format=1 gid=0 has_local_brick=false has_new_spec=false
[ -w "${DESTDIR:-/etc}" ] || fail "only root can install units" "use sudo, or add root@HOST to install there"
for tool in systemctl findmnt cmp openssl; do command -v $tool >/dev/null || fail "this host has no $tool"; done
find_volgraph
[ -z "$server" ] || check_host
check_files
each_brick check_brick
each_brick note_local_brick
find_group
[ -z "$mount_point" ] || check_mount_point
check_new_servers

umask 022
mkdir -p "$system" "${etc%/*}"
umask 077
mkdir -p "$state"
apply_group
say $state_format >"$state/format"
install_files
each_brick prepare_brick
[ -z "$mount_point" ] || protect_mount_point
sync "$state" "$etc"
start_units
exit $status
