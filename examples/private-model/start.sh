#!/bin/sh
# The workload: it downloads the sealed model, opens it into memory, and serves. Its arguments go to `dstack-util open`.
set -eu
memory=${MEMORY:-/run/model}

# The download needs no trust. The signer, who is named in the measured compose file, vouches for every byte.
curl -fsSL -o "$memory/model.sig" "$MODEL_URL.sig"
curl -fsSL "$MODEL_URL" |
    "${UTIL:-/dstack/util/dstack-util}" open - --name model --signer "$MODEL_SIGNER" --signature "$memory/model.sig" -o "$memory/model.tar" "$@"
exec python3 "$(dirname "$0")/serve.py" "$memory/model.tar" "${PORT:-8000}"
