#!/bin/sh
# Makes the machines of the cluster @NAME@. It makes only what is missing, so after an interruption run it again.
# Usage: sh up.sh               makes the machines, as a trial
#        sh up.sh --images      only imports the images, for Terraform
#        sh up.sh --production  marks the machines as production and protects them from deletion, once there is a backup
set -eu
here=$(dirname "$0")
genesis=${DSTACK_GENESIS:-$here/cluster}
each() {
@EACH@}

case ${1:-} in
"")
    each image
    mkdir -p "$here/machines"
    each up
    [ -e "$genesis" ] || echo "Next: dstack cluster form $here --key YOUR.key"
    echo "A cluster is a trial until its custodians hold a backup, and \`sh $0 --production\` has confirmed it."
    ;;
--images) each image ;;
--production)
    [ -e "$genesis" ] || { echo "This cluster is not fit for production: it is not formed. Run \`dstack cluster form $here\`." >&2; exit 1; }
    if ! dstack backup pull --genesis "$genesis" --out "$here/backup" || ! dstack backup verify --genesis "$genesis" --data "$here/backup"; then
        echo "This cluster is not fit for production: without a backup, too many restarts at once lose every key for ever." >&2
        echo "Name custodians with \`dstack policy custodians\`, have them run \`dstack custodian prove\`, and run this again." >&2
        exit 1
    fi
    each production
    echo "@NAME@ is in production. Keep a copy of $here/backup and of $genesis elsewhere."
    ;;
*) sed -n '3,5s/^# //p' "$0" >&2; exit 2 ;;
esac
