#!/bin/sh
# Installs and starts the enclave @NAME@ on this parent instance, in place of an earlier one. Run it as root; running it again is safe.
set -eu
cd "$(dirname "$0")"

for program in nitro-cli dstack-util; do
    [ -x "/usr/bin/$program" ] || { echo "/usr/bin/$program is missing" >&2; exit 1; }
done
nitro-cli describe-eif --eif-path app.eif | grep -q @PCR0@ ||
    { echo "app.eif does not have the PCR0 of identity.json; copy it again" >&2; exit 1; }

systemctl stop dstack-enclave.service 2> /dev/null || true
install -D -m 644 -t /opt/dstack-enclave app.eif
# A file that was renewed here since the build stays.
for file in ../cluster/*; do
    [ "/opt/dstack-enclave/cluster/${file##*/}" -nt "$file" ] || install -Dp -m 644 -t /opt/dstack-enclave/cluster "$file"
done
install -D -m 644 -t /etc/nitro_enclaves allocator.yaml
install -D -m 644 -t /etc/systemd/system dstack-forward.service dstack-enclave.service
systemctl daemon-reload
systemctl restart nitro-enclaves-allocator.service dstack-forward.service
systemctl enable --now dstack-enclave.service
echo "@NAME@ is starting. An enclave shows no console, and ends within two minutes if it gets no keys."
echo "Restarts show in \`journalctl -u dstack-enclave\`, and refusals in the operators' \`dstack app show\`."
