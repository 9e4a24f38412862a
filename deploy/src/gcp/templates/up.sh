#!/bin/sh
# Makes the confidential VM @NAME@ on Google Cloud. It makes only what is missing, so after an interruption run it again.
# Usage: sh up.sh dstack-cloud-VERSION-uki.tar.gz [--images]
# With --images it only imports the images, for Terraform. BUCKET names another bucket for the uploads.
@COMMON@
zone=@ZONE@
package=${1:?give the OS package that dstack build measured}
here=$(dirname "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
os=$name-os-@OS@ shared=$name-shared-@SHARED@ build=@OS@-@SHARED@ rules=@RULES@

if exists instances "name~^$name\$ AND zone:$zone AND NOT labels.dstack-build=$build"; then
    echo "$name runs another build. Its data disk may open only on that machine, so this script does not replace it." >&2
    echo "Export the app's data, run that build's down.sh --delete-data, and run this script again." >&2
    exit 1
fi

if ! exists images "name~^$os\$"; then
    [ "$(sha256sum < "$package" | cut -c1-64)" = @PACKAGE_SHA256@ ] ||
        { echo "$package is not the package that was measured" >&2; exit 1; }
    tar -xzOf "$package" @DISK_PATH@ > "$work/os.raw"
    import "$os" "$work/os.raw" UEFI_COMPATIBLE,TDX_CAPABLE,GVNIC
fi
exists images "name~^$shared\$" || import "$shared" "$here/shared.raw" GVNIC
exists images "name~^$name-data\$" || import "$name-data" "$here/data.raw" GVNIC
[ "${2:-}" != --images ] || exit 0

exists disks "name~^$name-data\$ AND zone:$zone" ||
    gcloud compute disks create "$name-data" --project="$project" --zone="$zone" --image="$name-data" --size=@DATA_GB@GB --type=pd-balanced
[ -z "$rules" ] || exists firewall-rules "name~^$name-ports\$" ||
    gcloud compute firewall-rules create "$name-ports" --project="$project" --allow="$rules" --target-tags="$name"
exists instances "name~^$name\$ AND zone:$zone" ||
    gcloud compute instances create "$name" --project="$project" --zone="$zone" --machine-type=@MACHINE_TYPE@ \
        --confidential-compute-type=TDX --maintenance-policy=TERMINATE --no-service-account --no-scopes \
        --image="$os" --boot-disk-size=10GB --disk="name=$name-data,auto-delete=no" \
        --create-disk="name=$name-shared,image=$shared,size=10GB,type=pd-balanced,auto-delete=yes" \
        --tags="$name" --labels="dstack-build=$build"
echo "$name is up. Its boot: gcloud compute instances tail-serial-port-output $name --project=$project --zone=$zone"
