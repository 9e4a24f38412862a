#!/bin/sh
# Gives the VM @NAME@ the sealed files that `dstack secret seal --dist` has put into shared.raw, and restarts it. Its data disk stays.
# After an interruption, run it again.
@COMMON@
zone=@ZONE@
here=$(dirname "$0")
image=$name-shared-@SHARED@

exists instances "name~^$name\$ AND zone:$zone AND labels.dstack-build=@OS@-@SHARED@" ||
    { echo "$name does not run this build; run up.sh" >&2; exit 1; }

! exists images "name~^$image\$" || gcloud compute images delete "$image" --project="$project" --quiet
import "$image" "$here/shared.raw" GVNIC
gcloud compute instances stop "$name" --project="$project" --zone="$zone"
! exists disks "name~^$name-shared\$ AND zone:$zone AND users:*" ||
    gcloud compute instances detach-disk "$name" --project="$project" --zone="$zone" --disk="$name-shared"
! exists disks "name~^$name-shared\$ AND zone:$zone" ||
    gcloud compute disks delete "$name-shared" --project="$project" --zone="$zone" --quiet
gcloud compute disks create "$name-shared" --project="$project" --zone="$zone" --image="$image" --size=10GB --type=pd-balanced
gcloud compute instances attach-disk "$name" --project="$project" --zone="$zone" --disk="$name-shared"
gcloud compute instances set-disk-auto-delete "$name" --project="$project" --zone="$zone" --disk="$name-shared" --auto-delete
gcloud compute instances start "$name" --project="$project" --zone="$zone"
echo "$name starts with the new secrets. To shut out the old ones, run \`dstack secret require\`."
