#!/bin/sh
# One step for one machine on Google Cloud; up.sh, down.sh and upgrade.sh call it. BUCKET names another bucket for the upload.
# Usage: sh node.sh image|up|production|upgrade|removable|down|clean NODE ZONE
@COMMON@
node=$2 zone=$3 region=${3%-*} build=@BUILD@ here=$(dirname "$0")
case $node in
@PROJECTS@esac
image=$name-$build machine="name~^$node\$ AND zone:$zone"

# The names of machines are unique in a zone only, so a copy of nodes.toml could name those of another cluster.
if exists instances "$machine AND NOT labels.dstack-cluster~^$name\$"; then
    echo "$node in $zone belongs to another cluster than $name, by its label dstack-cluster. Give this cluster's machines other names." >&2
    echo "If an earlier release made it for $name: gcloud compute instances update $node --project=$project --zone=$zone --update-labels=dstack-cluster=$name" >&2
    exit 1
fi

case $1 in
image)
    exists images "name~^$image\$" && exit
    [ "$(sha256sum < "$here/disk.raw" | cut -c1-64)" = @DISK_SHA256@ ] || { echo "$here/disk.raw is not the disk that was measured" >&2; exit 1; }
    import "$image" "$here/disk.raw" UEFI_COMPATIBLE,TDX_CAPABLE,GVNIC
    ;;
up)
    exists firewall-rules "name~^$name-nodes\$" ||
        gcloud compute firewall-rules create "$name-nodes" --project="$project" --allow=tcp:7001,tcp:8000 --target-tags="$name"
    exists addresses "name~^$node\$ AND region:$region" || gcloud compute addresses create "$node" --project="$project" --region="$region"
    address=$(gcloud compute addresses describe "$node" --project="$project" --region="$region" --format="value(address)")
    # A new machine gets a new data disk, because an earlier one names the seat of an earlier machine.
    exists instances "$machine" ||
        gcloud compute instances create "$node" --project="$project" --zone="$zone" --machine-type=@MACHINE_TYPE@ \
            --confidential-compute-type=TDX --maintenance-policy=TERMINATE --restart-on-failure --no-service-account --no-scopes \
            --no-shielded-secure-boot --shielded-vtpm --network-interface="nic-type=GVNIC,address=$address" \
            --create-disk="name=$node-boot-$build,device-name=boot,boot=yes,image=$image,size=10GB,type=pd-balanced,auto-delete=no" \
            --create-disk="name=$node-data-$(date +%s),size=@DATA_GB@GB,type=pd-balanced,auto-delete=no" \
            --tags="$name" --labels="dstack-cluster=$name,dstack-build=$build,dstack-stage=trial"
    ! exists instances "$machine AND NOT labels.dstack-build=$build" || echo "$node runs another image; upgrade.sh changes that."
    number=$(gcloud projects describe "$project" --format="value(projectNumber)")
    id=$(gcloud compute instances describe "$node" --project="$project" --zone="$zone" --format="value(id)")
    echo "$address:7001 gce:$number/$id" > "$here/../machines/$node"
    echo "$node is at $address. Its log: gcloud compute instances tail-serial-port-output $node --project=$project --zone=$zone"
    ;;
production)
    gcloud compute instances update "$node" --project="$project" --zone="$zone" --deletion-protection --update-labels=dstack-stage=production
    ;;
upgrade)
    exists instances "$machine AND labels.dstack-build=$build" && exit
    exists disks "name~^$node-boot-$build\$ AND zone:$zone" ||
        gcloud compute disks create "$node-boot-$build" --project="$project" --zone="$zone" --image="$image" --size=10GB --type=pd-balanced
    gcloud compute instances stop "$node" --project="$project" --zone="$zone"
    ! exists instances "$machine AND disks.deviceName=boot" ||
        gcloud compute instances detach-disk "$node" --project="$project" --zone="$zone" --device-name=boot
    gcloud compute instances attach-disk "$node" --project="$project" --zone="$zone" --disk="$node-boot-$build" --device-name=boot --boot
    gcloud compute instances start "$node" --project="$project" --zone="$zone"
    gcloud compute instances update "$node" --project="$project" --zone="$zone" --update-labels="dstack-build=$build"
    ;;
removable)
    exists instances "$machine AND deletionProtection=true" || exit 0
    echo "$node is in production. If you mean it: gcloud compute instances update $node --project=$project --zone=$zone --no-deletion-protection" >&2
    exit 1
    ;;
down)
    ! exists instances "$machine" || gcloud compute instances delete "$node" --project="$project" --zone="$zone" --quiet
    disks=$(list disks "name~^$node-boot-[0-9a-f]{12}\$ AND zone:$zone")
    for disk in $disks; do gcloud compute disks delete "$disk" --project="$project" --zone="$zone" --quiet; done
    ! exists addresses "name~^$node\$ AND region:$region" ||
        gcloud compute addresses delete "$node" --project="$project" --region="$region" --quiet
    rm -f "$here/../machines/$node" "$here/../machines/$node.seat"
    ;;
clean)
    ! exists firewall-rules "name~^$name-nodes\$" || gcloud compute firewall-rules delete "$name-nodes" --project="$project" --quiet
    images=$(list images "name~^$name-[0-9a-f]{12}\$")
    for image in $images; do gcloud compute images delete "$image" --project="$project" --quiet; done
    ;;
esac
