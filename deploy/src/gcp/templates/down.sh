#!/bin/sh
# Removes what up.sh made for @NAME@, in reverse order. The bucket stays, and so does the data disk unless --delete-data is given.
@COMMON@
zone=@ZONE@

! exists instances "name~^$name\$ AND zone:$zone" ||
    gcloud compute instances delete "$name" --project="$project" --zone="$zone" --quiet
! exists firewall-rules "name~^$name-ports\$" ||
    gcloud compute firewall-rules delete "$name-ports" --project="$project" --quiet
if exists disks "name~^$name-data\$ AND zone:$zone"; then
    if [ "${1:-}" = --delete-data ]; then
        gcloud compute disks delete "$name-data" --project="$project" --zone="$zone" --quiet
    else
        echo "The disk $name-data stays. To remove it: sh $0 --delete-data"
    fi
fi
for image in "$name-data" "$name-shared-@SHARED@" "$name-os-@OS@"; do
    ! exists images "name~^$image\$" || gcloud compute images delete "$image" --project="$project" --quiet
done
