# Usage: FOLDER. Needs busybox-static, curl and umoci.
image=$1/sample
mkdir -p "$1" lower/usr/bin lower/etc lower/run lower/var lower/tmp lower/old/docs upper/etc upper/srv upper/data
cp /bin/busybox lower/usr/bin/
for applet in $(/bin/busybox --list | grep -vx busybox); do ln lower/usr/bin/busybox "lower/usr/bin/$applet"; done
cp /usr/bin/curl lower/usr/bin/
ldd /usr/bin/curl | grep -o '/[^ ]*' | xargs cp --parents --target-directory=lower
ln -s usr/bin lower/bin
ln -s /run lower/var/run
echo old > lower/old/docs/readme
printf 'root:x:0:0::/:/bin/sh\napp:x:1000:1000::/srv:/bin/sh\n' > upper/etc/passwd
printf 'root:x:0:\napp:x:1000:\n' > upper/etc/group
: > upper/.wh.old
chmod -R u=rwX,go=rX lower upper
chmod 1777 lower/tmp

tar -C lower --owner=0 --group=0 -cf lower.tar .
tar -C upper --owner=0 --group=0 -cf upper.tar etc .wh.old
tar -C upper --owner=1000 --group=1000 -rf upper.tar srv data
umoci init --layout "$image"
umoci new --image "$image:1"
umoci raw add-layer --image "$image:1" lower.tar
umoci raw add-layer --image "$image:1" upper.tar
umoci config --image "$image:1" --config.cmd sh --config.env PATH=/bin --config.volume /data
