# Docker keeps a container's variables on the data disk, and restarts it before this script runs. A host could so bring back an old value.
# These services therefore also mount a file that exists only from here on, when Docker Compose is about to give them the current values.
touch util/opened
jq -r .docker_compose_file .host-shared/app-compose.json > docker-compose.yaml
printf '%s\n' @GUARD@ > util/guard.json
printf '%s\n' @WHOLE@ > .guarded-compose.json
export COMPOSE_FILE=.guarded-compose.json
# Docker Compose prefers its own environment to .env, and the host has a say in that environment.
for sealed_name in@NAMES@; do export -n "$sealed_name"; done
