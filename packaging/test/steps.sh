#!/bin/sh
# The steps of chaos/testkit/tests/system/installed.rs that docs/install.md does not show. Each runs in the container.
# Seat 1 is the installed unit. Like a plain TD it cannot seal, so a restart costs its share. Seats 2 and 3 run copies of the unit.
set -eux
cd /srv

# Waits until a command succeeds.
await() {
    end=$(($(date +%s) + 90))
    until (set +x; "$@") > /tmp/await.$$ 2>&1; do
        [ "$(date +%s)" -lt $end ] || { cat /tmp/await.$$; exit 1; }
        sleep 0.3
    done 2> /dev/null
}
# Runs a command that must end with this status.
ends_with() {
    expected=$1; shift
    status=0; "$@" || status=$?
    [ $status = "$expected" ]
}
has() { [ "$(systemctl show --value --property "$2" "$1")" = "$3" ]; }
pid() { systemctl show --value --property MainPID "$1"; }
logged() { journalctl --unit "$1" --output cat | grep -F -- "$2"; }
serves() { curl -fsS --max-time 5 "http://127.0.0.1:710$1/readyz"; }
all_serve() { serves 1 && serves 2 && serves 3; }
# curl ends with 7 if the connection is refused, 35 if it is closed, and 28 if nothing answers.
call_node() { curl -sk --max-time 3 https://127.0.0.1:7001/; }
get_key() { curl -fsS --max-time 60 --unix-socket "$1" -d '{"path":"db/password"}' 'http://dstack/GetKey?json'; }
value() { sed -n "s/^$1=//p"; }

booted() {
    await systemctl is-system-running
    [ -z "$(find /usr/lib -name 'libtss2*')" ]
}

installed() {
    # Nothing is started or enabled.
    for unit in dstack-kms.service dstack-kms.socket dstack-guest-agent.service dstack-guest-agent.socket; do
        has $unit ActiveState inactive
        has $unit UnitFileState disabled
        [ -z "$(systemd-analyze verify $unit 2>&1)" ]
    done
    # Exposure, in tenths, of 10.
    systemd-analyze security --threshold 20 dstack-kms.service > /dev/null
    systemd-analyze security --threshold 35 dstack-guest-agent.service > /dev/null
    man dstack-kms | grep -F -- --accept-share-loss
    man dstack-cluster-status | grep -F -- --json
    man dstack-agent dstack-util dstack-emulator > /dev/null
    bash -c '. /usr/share/bash-completion/completions/dstack && complete -p dstack'
    [ -z "$(dpkg --verify dstack-cli dstack-kms dstack-guest dstack-emulator)" ]

    # The sample configuration names no seat. Status 1 is not followed by a restart.
    ends_with 1 systemctl start dstack-kms
    has dstack-kms ActiveState failed
    await logged dstack-kms seat
    systemctl reset-failed
}

# As a user without privileges, and from the archive.
dev() {
    cd "$(mktemp -d)"
    tar -xzf /mnt/packages/dstack-*.tar.gz --strip-components 1
    mkdir alone && cp bin/dstack alone/
    ends_with 3 alone/dstack dev 2> errors
    grep -F 'install the package dstack-emulator' errors

    printf 'services:\n  shop:\n    image: my-own-image\n' > compose.yml
    bin/dstack dev --compose compose.yml --dir "it's mine" > exports 2> errors &
    running=$!
    await grep -F 'Ctrl-C' errors
    cmp exports "it's mine/env"
    grep -F 'protects nothing' errors
    . ./exports
    curl -fsS --unix-socket "$DSTACK_SIMULATOR_ENDPOINT" http://dstack/Info | grep -qF my-own-image
    await bin/dstack cluster status
    kill $running
    wait $running
    [ ! -e "it's mine/env" ]
    [ -z "$(find /proc/[0-9]*/exe -lname "$PWD/bin/*" 2> /dev/null)" ]
    ends_with 1 bin/dstack dev --dir "it's mine" 2> errors
    grep -F 'is not empty' errors

    mkdir temporary
    ends_with 42 env TMPDIR="$PWD/temporary" bin/dstack dev -- sh -c 'test -S "$DSTACK_SIMULATOR_ENDPOINT" && exit 42' > output
    [ ! -s output ]
    rmdir temporary
}

plan() {
    echo '127.0.0.1 kms-1 kms-2 kms-3' >> /etc/hosts
    dstack-emulator init --dir roots
    mkdir /run/tee
    systemd-run --unit tee --property StandardOutput=file:/srv/machines dstack-emulator tee --dir /srv/roots \
        --machine 1=/run/tee/1.sock,platform-key=none --machine 2=/run/tee/2.sock --machine 3=/run/tee/3.sock \
        --machine guest=/run/tee/guest.sock
    await grep -x ready machines
    cat > plan.toml <<END
ca_algorithm = "ed25519"
timelock_s = 0
collateral = "roots/collateral.json"
software_roots = ["roots/tdx-root.der"]
operators = { k = 1, r = 1, keys = ["$(dstack operator keygen --out operator.key | value public_key)"] }
[[allowed_node]]
platform = "tdx"
measurement = "$(dstack-emulator measure --platform tdx --exe /usr/bin/dstack-kms | value measurement)"
END
    for seat in 1 2 3; do
        identity=$(sed -n "s/^machine=$seat .*identity=//p" machines)
        printf '[[seat]]\naddress = "kms-%s:700%s"\nplatform = "tdx"\nplatform_identity = "%s"\n' $seat $seat "$identity" >> plan.toml
    done
    dstack cluster plan --plan plan.toml --out cluster
    mount -t tmpfs -o size=128m data /var/lib/dstack-kms
}

form() {
    for seat in 2 3; do
        sed "s|^seat = 1|seat = $seat|; s|01\"|0$seat\"|; s|/1.sock|/$seat.sock|; s|lib/dstack-kms|&-$seat|" /etc/dstack-kms/node.toml \
            > /etc/dstack-kms/node-$seat.toml
        sed "s|node.toml|node-$seat.toml|; s|^StateDirectory=.*|&-$seat|" /usr/lib/systemd/system/dstack-kms.service \
            > /etc/systemd/system/dstack-kms-$seat.service
    done
    systemctl daemon-reload
    systemctl start dstack-kms-2 dstack-kms-3
    dstack cluster init --genesis cluster --pin-out pin.json --timeout 90s
    await all_serve

    printf 'services:\n  shop:\n    image: shop\n' > docker-compose.yml
    dstack app measure docker-compose.yml --pin pin.json --out app-compose.json > measured
    # Only guests on software TEEs need this.
    echo 'software_roots = ["/srv/roots/tdx-root.der"]' >> /etc/dstack/agent.toml
    register
}

register() {
    dstack policy propose --genesis cluster --key operator.key --yes --name "shop$(date +%s%N)" --platform tdx --boot-only none \
        --app-id "$(value app_id < measured)" --compose-hash "$(value compose_hash < measured)" --class disk,env,k256 \
        --os-image "$(dstack-emulator measure --platform tdx --compose app-compose.json | value os_image)"
}

confinement() {
    node=$(pid dstack-kms)
    [ "$(stat -c %U /proc/$node)" = dstack-kms ]
    grep -E '^Max core file size +0 +0' /proc/$node/limits
    grep -E '^Seccomp:\s+2' /proc/$node/status

    # The kernel's files of a TD, with their owner and modes, and a probe in a copy of the unit.
    mount -t tmpfs -o mode=755 kernel /sys/kernel
    mkdir -p /sys/kernel/config/tsm/report
    install -m 200 /dev/null /sys/kernel/config/tsm/report/inblob
    cat > probe <<'END'
set -ex
mkdir /sys/kernel/config/tsm/report/entry
echo data > /sys/kernel/config/tsm/report/inblob
for file in /sys/kernel/config/other /etc/dstack-kms/node.toml /usr/bin/dstack-kms /var/lib/dstack-kms-2/other; do
    if touch $file; then exit 1; fi
done
test -z "$(cat /etc/shadow)"
test ! -e /run/systemd/private
END
    sed 's|^ExecStart=.*|ExecStart=/bin/sh /srv/probe|; s|^Type=.*|Type=oneshot|; /^Restart/d; /^StateDirectory/d' \
        /usr/lib/systemd/system/dstack-kms.service > /run/systemd/system/dstack-probe.service
    systemctl daemon-reload
    systemctl start dstack-probe
    umount /sys/kernel
}

activation() {
    # The other nodes keep calling, and must not start a node that was stopped.
    systemctl stop dstack-kms
    has dstack-kms Result success
    ends_with 7 call_node
    # Their calls do start it once the socket is open.
    systemctl start dstack-kms.socket
    await has dstack-kms ActiveState active
    grep -qz '^LISTEN_FDS=1' "/proc/$(pid dstack-kms)/environ"
    await all_serve

    # After a crash the socket is closed until the node is back.
    systemctl kill --signal KILL dstack-kms
    await ends_with 7 call_node
    await has dstack-kms ActiveState active
    has dstack-kms.socket SubState running
    await all_serve

    systemctl restart dstack-kms
    has dstack-kms.socket SubState running
    await all_serve

    # On a full disk the node starts again within its process. It closes connections meanwhile, and then serves on the same socket.
    node=$(pid dstack-kms)
    cat /dev/zero > /var/lib/dstack-kms/filler || true
    fails() { register; systemctl show --property StatusText dstack-kms | grep 'starts again'; }
    await fails
    await ends_with 35 call_node
    rm /var/lib/dstack-kms/filler
    await all_serve
    await dstack cluster may-stop 2 --genesis cluster
    has dstack-kms MainPID "$node"

    systemctl stop dstack-kms
    has dstack-kms.socket ActiveState inactive
    ends_with 7 call_node
    # A node that cannot start leaves no socket either.
    echo DSTACK_KMS__NODE__LISTEN=0.0.0.0:7009 >> /etc/dstack-kms/env
    ends_with 1 systemctl start dstack-kms
    await logged dstack-kms 'expected a socket from systemd at 0.0.0.0:7009; got 0.0.0.0:7001'
    await has dstack-kms.socket ActiveState inactive
    has dstack-kms ActiveState failed
    sed -i '$d' /etc/dstack-kms/env
    systemctl start dstack-kms
    await all_serve
}

upgrade() {
    node=$(pid dstack-kms) agent=$(pid dstack-guest-agent)
    get_key /run/dstack.sock > key
    apt-mark unhold dstack-kms
    # dpkg runs the same steps for the same version as for a later one.
    dpkg --install /mnt/packages/dstack-kms_*.deb /mnt/packages/dstack-guest_*.deb | grep -F 'was not restarted'
    has dstack-kms MainPID "$node"
    has dstack-guest-agent MainPID "$agent"
    grep -x 'seat = 1' /etc/dstack-kms/node.toml

    # A refused agent ends. Its callers get an error instead of waiting.
    systemctl stop dstack-guest-agent.service
    cp -p /etc/dstack/app-compose.json kept.json
    sed -i s/shop/shot/g /etc/dstack/app-compose.json
    ends_with 56 get_key /run/dstack.sock
    cp -p kept.json /etc/dstack/app-compose.json
    get_key /run/dstack.sock | cmp - key

    find /var/lib/dstack-kms /var/lib/dstack-agent /etc/dstack-kms/cluster -maxdepth 1 > kept
    apt-get purge --quiet --yes dstack-kms dstack-guest dstack-emulator > purged
    grep -F 'the node still runs' purged
    has dstack-kms MainPID "$node"
    await all_serve
    xargs ls -d < kept
    [ ! -e /etc/dstack-kms/node.toml ]
    [ -z "$(find /etc/systemd -xtype l)" ]

    # The node without the chain has a package too, and refuses a chain by name.
    dpkg --install /mnt/packages/without-chain/dstack-kms_*+nochain_*.deb
    printf '[authority]\nkind = "chain"\n' >> /etc/dstack-kms/node.toml
    ends_with 1 dstack-kms --config /etc/dstack-kms/node.toml --check-config 2> errors
    grep -F 'expected a build with feature `chain`' errors
}

"$1"
