#!/bin/sh
# Restarts one machine of the cluster @NAME@ from the image of this folder. It keeps its seat and its data disk.
# Usage: sh upgrade.sh NODE
set -eu
here=$(dirname "$0")
genesis=${DSTACK_GENESIS:-$here/cluster}
each() {
@EACH@}

case ${1:-} in
@NAMES@) only=$1 ;;
*) sed -n '3s/^# //p' "$0" >&2; exit 2 ;;
esac
each image
# This fails unless the operators have allowed the image, and it finds each machine's seat.
dstack cluster form "$here" --genesis "$genesis" --dry-run --timeout 10s > /dev/null
seat=$(cat "$here/machines/$only.seat")
dstack cluster may-stop "$seat" --genesis "$genesis" --wait 10m
each upgrade
echo "$only restarts. Upgrade the next machine when \`dstack cluster status\` shows seat $seat as ready."
echo "If the image no longer names the operator who seated $only, it waits for \`dstack cluster form\` first."
