set -eu
name=@NAME@ project=@PROJECT@ zone=@ZONE@
bucket=gs://${BUCKET:-$project-dstack}

# Whether `gcloud compute KIND list` has a match. Any failure to find out ends the script.
exists() {
    found=$(gcloud compute "$1" list --project="$project" --filter="$2" --format="value(name)" --verbosity=error) || exit 1
    [ -n "$found" ]
}
