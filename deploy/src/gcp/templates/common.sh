set -eu
name=@NAME@ project=@PROJECT@
bucket=gs://${BUCKET:-$project-dstack}

# list KIND FILTER
list() { gcloud compute "$1" list --project="$project" --filter="$2" --format="value(name)" --verbosity=error; }

# Whether the list has a match. Any failure to find out ends the script.
exists() {
    found=$(list "$1" "$2") || exit 1
    [ -n "$found" ]
}

# import IMAGE FILE FEATURES. Google wants whole gigabytes.
import() (
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    cp "$2" "$work/disk.raw"
    truncate --size=%1G "$work/disk.raw"
    tar --format=oldgnu -C "$work" -Sczf "$work/image.tar.gz" disk.raw
    gcloud storage buckets describe "$bucket" --project="$project" > /dev/null 2>&1 ||
        gcloud storage buckets create "$bucket" --project="$project" --location="${zone%-*}" --uniform-bucket-level-access
    gcloud storage cp "$work/image.tar.gz" "$bucket/$1.tar.gz" --project="$project"
    gcloud compute images create "$1" --project="$project" --source-uri="$bucket/$1.tar.gz" --guest-os-features="$3"
    gcloud storage rm "$bucket/$1.tar.gz" --project="$project"
)
