#!/bin/sh
# Boots a throw-away copy of a Debian root with systemd, without a network, until SIGTERM.
# Usage: unshare --mount boot.sh ROOT PACKAGES DIR. PACKAGES is /mnt/packages inside, and this folder is /mnt/test.
# DIR/init.pid gets the id of the container's first process.
set -eu
root=$1 packages=$2 dir=$3 tests=$(dirname "$(readlink -f "$0")")

mount -t tmpfs run /run
mkdir "$dir/.layers"
mount -t tmpfs layers "$dir/.layers"
cd "$dir/.layers"
mkdir upper work root
mount -t overlay root -o "lowerdir=$root,upperdir=upper,workdir=work" root

# The machine may have no systemd to make a control group for the container.
groups=$(findmnt --types cgroup2 --noheadings --first-only --output TARGET)
group=$groups$(sed -n 's/^0:://p' /proc/self/cgroup)/dstack-test-$$
mkdir "$group"
(
    echo 0 > "$group/cgroup.procs"
    export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 SYSTEMD_NSPAWN_LOCK=0
    exec setpriv --pdeathsig KILL systemd-nspawn --quiet --boot --directory root --machine "dstack-test-$$" --register=no --keep-unit \
        --private-network --link-journal=no --resolv-conf=off --timezone=off --console=passive \
        --bind-ro "$packages:/mnt/packages" --bind-ro "$tests:/mnt/test"
) &
nspawn=$!
# nspawn takes SIGTERM as a request to shut down.
trap 'kill $nspawn' TERM INT
until pgrep --parent $nspawn --exact systemd > "$dir/init.new"; do
    kill -0 $nspawn
    sleep 0.1
done
mv "$dir/init.new" "$dir/init.pid"
while [ -e /proc/$nspawn ]; do wait $nspawn || true; done
# On a machine with both versions of control groups, nspawn has made the same groups in the older hierarchy.
find /sys/fs/cgroup -depth -type d -path "*/dstack-test-$$*" -exec rmdir {} +
