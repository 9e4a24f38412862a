#!/bin/sh
# Plays the owner and the workload on this machine: `dstack dev -- sh try.sh`. It needs age, curl and Python, and downloads 90 MB once.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$here/work"
cd "$here/work"

echo "== The model: all-MiniLM-L6-v2, in the place of a private one"
if [ ! -e model.tar ]; then
    python3 -m venv venv
    venv/bin/pip install --quiet -r ../requirements.txt huggingface_hub
    venv/bin/hf download Xenova/all-MiniLM-L6-v2 onnx/model.onnx tokenizer.json --local-dir download
    tar -cf model.tar -C download tokenizer.json -C onnx model.onnx
fi

echo "== The owner encrypts it with age, offline"
[ -e owner.key ] || dstack operator keygen --out owner.key > /dev/null
dstack secret recipient model --app "$APP_ID" --pin "$DSTACK_PIN" --key owner.key > to.txt
age -R to.txt model.tar > model.age
signer=$(dstack secret sign model.age --key owner.key | sed -n 's/^signer=//p')
dstack secret inspect model.age

echo "== The workload attests, opens it, and answers"
memory=$(mktemp -d -p /dev/shm)
PATH=$PWD/venv/bin:$PATH MODEL_URL=file://$PWD/model.age MODEL_SIGNER=$signer MEMORY=$memory UTIL=dstack-util LISTEN=127.0.0.1 PORT=7282 \
    sh ../start.sh --config "$UTIL_CONFIG" &
trap 'kill $!; rm -r "$memory"' EXIT
request='{"query": "My laptop does not turn on", "texts": ["Reset a password", "Check the power supply", "Request a refund"]}'
until curl -fs http://127.0.0.1:7282/ -d "$request"; do kill -0 $!; sleep 1; done

echo "== The owner finds the opening in the audit log"
until dstack audit archive --archive "$DSTACK_DEV_DIR/archive" > /dev/null
      dstack secret openings model.age --archive "$DSTACK_DEV_DIR/archive" | grep -B 1 " $APP_ID "
do sleep 1; done
