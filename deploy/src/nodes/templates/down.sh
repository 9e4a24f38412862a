#!/bin/sh
# Removes what up.sh made for the cluster @NAME@, in reverse order. The data disks stay, because they hold the audit log.
# Usage: sh down.sh --destroy-keys    removes all machines, and with them every share of the roots
#        sh down.sh NODE              removes one machine, once `dstack cluster members` no longer lists it
set -eu
here=$(dirname "$0")
each() {
@EACH@}

case ${1:-} in
--destroy-keys)
    each removable
    each down
    each clean
    ;;
@NAMES@)
    only=$1
    each removable
    each down
    ;;
*) sed -n '3,4s/^# //p' "$0" >&2; exit 2 ;;
esac
