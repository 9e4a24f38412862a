# Written by `dstack build`. It runs in /dstack, which is in memory, and opens the app's secrets there.
secrets_failed() {
    echo "$1" >&2
    dstack-util notify-host -e boot.error -d "$1" || true
    exit 1
}
mkdir -p util
jq -r '.@MEMBER@["dstack-util.gz"]' .host-shared/.user-config | base64 -d | gzip -d > util/unverified ||
    secrets_failed "the user config has no dstack-util; give the VM the user-config.json of its build"
[ "$(sha256sum < util/unverified | cut -c1-64)" = @SHA256@ ] ||
    secrets_failed "the user config has another dstack-util than the measured one; give the VM the user-config.json of its build"
chmod 755 util/unverified
mv util/unverified util/dstack-util
secrets_error=$(util/dstack-util open-secrets --compose .host-shared/app-compose.json --user-config .host-shared/.user-config --into . 2>&1) ||
    secrets_failed "$secrets_error"
