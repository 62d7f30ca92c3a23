#!/bin/sh
# usage: ./start.sh [NAME...]
# Run the named servers of the tree, or all nine, on this machine until Ctrl-C. Each gets a NAME.log and a NAME.pid.
cd "$(dirname "$0")" || exit
wanted=$*
trap 'kill $pids 2>/dev/null; wait; exit' INT TERM

serve() {
    spec=$1 name=$2 port=$3
    shift 3
    case " ${wanted:-$name} " in *" $name "*) ;; *) return ;; esac
    volgraph serve "$spec" --set name="$name" --set port="$port" "$@" 2>>"$name.log" &
    echo $! >"$name.pid"
    pids="$pids $!"
}

site() {
    mkdir -p "${1}1" "${1}2"
    serve leaf.vol "${1}1" $(($2 + 1))
    serve leaf.vol "${1}2" $(($2 + 2))
    serve inner.vol "$1" "$2" --set first=127.0.0.1:$(($2 + 1)) --set second=127.0.0.1:$(($2 + 2))
}

site east 24110
site west 24120
site north 24130
wait
