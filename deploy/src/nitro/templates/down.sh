#!/bin/sh
# Ends the enclave @NAME@, and removes it from this parent instance. The allocator keeps its memory until it is stopped.
set -eu

systemctl disable --now dstack-enclave.service dstack-forward.service || true
rm -f /etc/systemd/system/dstack-enclave.service /etc/systemd/system/dstack-forward.service
rm -rf /opt/dstack-enclave
systemctl daemon-reload
