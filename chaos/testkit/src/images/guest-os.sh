# Usage: KERNEL PACKAGE [SYSTEMD]. SYSTEMD is a folder with the files of systemd-boot-efi, systemd-ukify and python3-pefile.
# Needs busybox-static, systemd-boot-efi, binutils, pesign, gdisk, dosfstools and mtools.
PATH=$PATH:/usr/sbin:/sbin
mkdir -p ramdisk/sys package/os
cp /bin/busybox ramdisk/
cat > ramdisk/init <<'EOF'
#!/busybox sh
/busybox mount -t sysfs sysfs /sys
/busybox mount -t securityfs securityfs /sys/kernel/security
echo "log=$(/busybox hexdump -ve '1/1 "%02x"' /sys/kernel/security/tpm0/binary_bios_measurements)"
/busybox stty 115200
/busybox poweroff -f
EOF
chmod +x ramdisk/init
(cd ramdisk && find . | /bin/busybox cpio -o -H newc) > initrd
printf 'console=ttyS0 quiet panic=-1' > cmdline

if [ -n "${3:-}" ]; then
    # As dstack's own recipe does.
    PYTHONPATH=$3/usr/lib/python3/dist-packages python3 -B "$3/usr/bin/ukify" build --efi-arch=x64 \
        --stub="$3/usr/lib/systemd/boot/efi/linuxx64.efi.stub" --linux="$1" --initrd=initrd --cmdline=@cmdline \
        --os-release=ID=sample --uname=sample --output=uki.efi
else
    stub=/usr/lib/systemd/boot/efi/linuxx64.efi.stub
    base=$((0x$(objdump -p $stub | awk '/^ImageBase/ { print $2 }')))
    objcopy --add-section .cmdline=cmdline --change-section-vma .cmdline=$((base + 0x100000)) \
        --add-section .initrd=initrd --change-section-vma .initrd=$((base + 0x200000)) \
        --add-section .linux="$1" --change-section-vma .linux=$((base + 0x800000)) $stub uki.efi
fi
pesign --hash --in uki.efi | grep -oE '[0-9a-f]{64}' > package/os/auth_hash.txt

disk=package/os/disk.raw
truncate -s 26M $disk
sgdisk --new 1:2048:+24M --typecode 1:ef00 $disk
mkfs.vfat --offset 2048 $disk 24576
mmd -i $disk@@1M ::EFI ::EFI/BOOT
mcopy -i $disk@@1M uki.efi ::EFI/BOOT/BOOTX64.EFI
tar -C package -Scf - os | gzip -1 > "$2"
