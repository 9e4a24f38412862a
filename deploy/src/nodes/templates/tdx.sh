#!/bin/sh
# One step for one node on a TDX host of your own. This script reaches no host, so it says what to do there.
# Usage: sh node.sh image|up|production|upgrade|removable|down|clean NODE
node=$2 here=$(dirname "$0")
case $1 in
up)
    echo "On the host of $node: copy $here/disk.raw, and your firmware as firmware.fd, to /var/lib/dstack-kms-vm/$node/."
    echo "  Copy $here/dstack-kms-$node.service to /etc/systemd/system/, and run: systemctl enable --now dstack-kms-$node"
    ;;
upgrade)
    echo "On the host of $node: replace /var/lib/dstack-kms-vm/$node/disk.raw by $here/disk.raw, and run: systemctl restart dstack-kms-$node"
    # A loop over the nodes must not go on before that.
    printf 'Press Enter when it has restarted. '
    read -r _
    ;;
down) echo "On the host of $node, run: systemctl disable --now dstack-kms-$node" ;;
esac
