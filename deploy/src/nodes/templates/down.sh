#!/bin/sh
# Removes what up.sh made for the cluster @NAME@, in reverse order. The data disks stay, because they hold the audit log.
# Usage: sh down.sh --destroy-keys    removes all machines, and with them every share of the roots
#        sh down.sh NODE              removes one machine, once the cluster has retired its seat
#        --lose-shares after either   does not ask whether a cluster still needs the machines
set -eu
here=$(dirname "$0")
genesis=${DSTACK_GENESIS:-$here/cluster}
each() {
@EACH@}
may_remove() {
    [ "$unasked" != --lose-shares ] || return 0
    dstack cluster may-remove "$here" "$1" --genesis "$genesis" > /dev/null && return
    echo "Nothing was removed. With $1 a cluster may lose a share for ever, and with too many all its keys. If you mean that, add --lose-shares." >&2
    exit 1
}

unasked=${2:-}
case ${1:-} in
--destroy-keys)
    each removable
    # Without a genesis folder, machines that run a node were formed from another copy of nodes.toml.
    [ -e "$genesis" ] || for node in $(echo "@NAMES@" | tr -d '|'); do may_remove "$node"; done
    each down
    each clean
    ;;
@NAMES@)
    only=$1
    each removable
    may_remove "$only"
    each down
    ;;
*) sed -n '3,5s/^# //p' "$0" >&2; exit 2 ;;
esac
