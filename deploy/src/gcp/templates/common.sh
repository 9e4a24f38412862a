set -eu
name=@NAME@ project=@PROJECT@

# list KIND FILTER
list() { gcloud compute "$1" list --project="$project" --filter="$2" --format="value(name)" --verbosity=error; }

# Whether the list has a match. Any failure to find out ends the script.
exists() {
    found=$(list "$1" "$2") || exit 1
    [ -n "$found" ]
}

# import IMAGE FILE FEATURES. Google wants whole gigabytes.
import() (
    bucket=gs://${BUCKET:-$project-dstack}
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    cp "$2" "$work/disk.raw"
    truncate --size=%1G "$work/disk.raw"
    tar --format=oldgnu -C "$work" -Sczf "$work/image.tar.gz" disk.raw
    gcloud storage buckets describe "$bucket" --project="$project" > /dev/null 2>&1 ||
        gcloud storage buckets create "$bucket" --project="$project" --location="${zone%-*}" --uniform-bucket-level-access
    # Anybody can take a bucket's name, and its owner could replace the disk before it is imported.
    number=$(gcloud projects describe "$project" --format="value(projectNumber)")
    owner=$(gcloud storage buckets describe "$bucket" --project="$project" --raw --format="value(projectNumber)")
    [ -n "$number" ] && [ "$owner" = "$number" ] ||
        { echo "$bucket belongs to project number $owner, and not to $project ($number). Name another one in BUCKET." >&2; exit 1; }
    gcloud storage cp "$work/image.tar.gz" "$bucket/$1.tar.gz" --project="$project"
    gcloud compute images create "$1" --project="$project" --source-uri="$bucket/$1.tar.gz" --guest-os-features="$3"
    gcloud storage rm "$bucket/$1.tar.gz" --project="$project"
)
