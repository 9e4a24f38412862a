#!/bin/sh
# Restarts machines of the cluster @NAME@ from the image of this folder. Each keeps its seat and its data disk.
# Usage: sh upgrade.sh --all    upgrades one machine after the other; it may be run again
#        sh upgrade.sh NODE     upgrades one machine, also one that an interruption has left stopped
set -eu
here=$(dirname "$0")
genesis=${DSTACK_GENESIS:-$here/cluster}
each() {
@EACH@}

# `dstack cluster upgrade` calls this script again, for the machine of one seat.
[ "${1:-}" != --seat ] || set -- "$(basename "$(grep -lx "$2" "$here"/machines/*.seat)" .seat)"
case ${1:-} in
--all) ;;
@NAMES@) only=$1 ;;
*) sed -n '3,4s/^# //p' "$0" >&2; exit 2 ;;
esac
each image
# This fails unless the operators have allowed the image, and it finds each machine's seat.
dstack cluster form "$here" --genesis "$genesis" --dry-run --timeout 10s > /dev/null
if [ "$1" = --all ]; then
    measurements=$(sed -n 's/^ *"measurement": "\([0-9a-f]*\)".*/\1/p' "$here/identity.json" | sort -u | paste -sd, -)
    SCRIPT=$0 dstack cluster upgrade --genesis "$genesis" --measurement "$measurements" --run 'sh "$SCRIPT" --seat "$NODE_SEAT"'
    exit
fi
seat=$(cat "$here/machines/$only.seat")
dstack cluster may-stop "$seat" --genesis "$genesis" --wait 10m > /dev/null
each upgrade
echo "$only restarts. If the image no longer names the operator who seated it, it waits for \`dstack cluster form\`."
