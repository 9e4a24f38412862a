/*
 * The UEFI program that starts the kernel of a node image (ADR 0068).
 *
 * `dstack deploy` adds the sections .cmdline (UTF-16), .initrd and .linux to it. Unlike systemd's stub, it takes no boot option, no file of
 * the disk and no SMBIOS text, so the firmware's measurement of it covers everything that the kernel gets.
 * It also replaces the host's ACPI tables, whose code the kernel would run, unless the section .acpi precedes those three.
 * Source: UEFI specification, "Image Services"; ACPI specification, §5.2; the kernel's Documentation/admin-guide/efi-stub.rst.
 */
#include <efi.h>

#define END {END_DEVICE_PATH_TYPE, END_ENTIRE_DEVICE_PATH_SUBTYPE, {4, 0}}

/* `dstack deploy` looks for this text. */
__attribute__((used)) static const char MARK[] = "dstack-loader-1";

/* The kernel loads its ramdisk from the handle with this path. The firmware's log shows the same path for the kernel itself. */
static struct __attribute__((packed)) {
    VENDOR_DEVICE_PATH vendor;
    EFI_DEVICE_PATH end;
} path = {{{MEDIA_DEVICE_PATH, MEDIA_VENDOR_DP, {20, 0}}, {0x5568e427, 0x68fc, 0x4f3d, {0xac, 0x74, 0xca, 0x55, 0x52, 0x31, 0xcc, 0x68}}}, END};
static EFI_GUID LOAD_FILE2 = {0x4006c0c1, 0xfcb3, 0x403e, {0x99, 0x6d, 0x4a, 0x6c, 0x87, 0x24, 0xe0, 0x6d}};
static EFI_GUID PATH = EFI_DEVICE_PATH_PROTOCOL_GUID;
static EFI_GUID IMAGE = EFI_LOADED_IMAGE_PROTOCOL_GUID;
static EFI_GUID ACPI_1 = ACPI_TABLE_GUID;
static EFI_GUID ACPI_2 = ACPI_20_TABLE_GUID;

struct __attribute__((packed)) header {
    char signature[4];
    UINT32 length;
    UINT8 revision, checksum, maker[26];
};

/*
 * A TD has no interrupts without a table of its APICs. This one names one processor, and the I/O APIC of a PC with the timer on its pin 2.
 * There is no other table, so the kernel turns ACPI off after it has read this one, and finds the PCI devices by itself.
 */
static struct __attribute__((packed)) tables {
    struct __attribute__((packed)) {
        char signature[8];
        UINT8 checksum, maker[6], revision;
        UINT32 rsdt, length;
        UINT64 xsdt;
        UINT8 whole_checksum, reserved[3];
    } root;
    struct header xsdt;
    UINT64 first;
    struct header madt;
    UINT32 local_apic, is_pc;
    UINT8 processor[8], io_apic[12], timer[10];
} TABLES = {
    {"RSD PTR ", 0, "DSTACK", 2, 0, 36},
    {"XSDT", 44, 1, 0, "DSTACK"}, 0,
    {"APIC", 74, 3, 0, "DSTACK"}, 0xfee00000, 1, {0, 8, 0, 0, 1}, {1, 12, 0, 0, 0, 0, 0xc0, 0xfe}, {2, 10, 0, 0, 2},
};

struct section {
    char *name;
    void *start;
    UINT32 size;
};

/* EFI_LOAD_FILE2_PROTOCOL, and what its function needs. */
struct ramdisk {
    EFI_STATUS(EFIAPI *load)(struct ramdisk *, void *, BOOLEAN, UINTN *, void *);
    EFI_BOOT_SERVICES *services;
    struct section content;
};

/* The section of this program that is `back` places from the end of its table. */
static struct section section(UINT8 *base, int back)
{
    UINT8 *header = base + *(UINT32 *)(base + 0x3c);
    UINT8 *entry = header + 24 + *(UINT16 *)(header + 20) + 40 * (*(UINT16 *)(header + 6) - back);
    return (struct section){(char *)entry, base + *(UINT32 *)(entry + 12), *(UINT32 *)(entry + 8)};
}

static EFI_STATUS EFIAPI load(struct ramdisk *self, void *file, BOOLEAN is_boot, UINTN *size, void *buffer)
{
    BOOLEAN fits = buffer && *size >= self->content.size;
    *size = self->content.size;
    if (!fits)
        return EFI_BUFFER_TOO_SMALL;
    self->services->CopyMem(buffer, self->content.start, *size);
    return EFI_SUCCESS;
}

static UINT8 checksum(void *start, UINTN size)
{
    UINT8 sum = 0;
    while (size)
        sum -= ((UINT8 *)start)[--size];
    return sum;
}

static EFI_STATUS replace_acpi(EFI_BOOT_SERVICES *services)
{
    struct tables *tables;
    EFI_STATUS status = services->AllocatePool(EfiACPIReclaimMemory, sizeof TABLES, (void **)&tables);
    if (status)
        return status;
    services->CopyMem(tables, &TABLES, sizeof TABLES);
    tables->root.xsdt = (UINTN)&tables->xsdt;
    tables->first = (UINTN)&tables->madt;
    tables->root.checksum = checksum(tables, 20);
    tables->root.whole_checksum = checksum(tables, tables->root.length);
    tables->xsdt.checksum = checksum(&tables->xsdt, tables->xsdt.length);
    tables->madt.checksum = checksum(&tables->madt, tables->madt.length);
    /* This fails only if there is no such entry to remove. */
    services->InstallConfigurationTable(&ACPI_1, NULL);
    return services->InstallConfigurationTable(&ACPI_2, tables);
}

EFI_STATUS EFIAPI start(EFI_HANDLE self, EFI_SYSTEM_TABLE *system)
{
    EFI_BOOT_SERVICES *services = system->BootServices;
    EFI_LOADED_IMAGE *image;
    EFI_HANDLE kernel = NULL, provider = NULL;
    EFI_STATUS status = services->HandleProtocol(self, &IMAGE, (void **)&image);
    if (status)
        return status;
    struct section arguments = section(image->ImageBase, 3), program = section(image->ImageBase, 1);
    struct ramdisk ramdisk = {load, services, section(image->ImageBase, 2)};

    if (*(UINT64 *)section(image->ImageBase, 4).name != *(UINT64 *)".acpi\0\0" && (status = replace_acpi(services)))
        return status;
    /* Loading the kernel measures it. The second call fails if something else offers a ramdisk already, as QEMU's -initrd does. */
    if ((status = services->LoadImage(FALSE, self, &path.vendor.Header, program.start, program.size, &kernel)) ||
        (status = services->InstallMultipleProtocolInterfaces(&provider, &PATH, &path, &LOAD_FILE2, &ramdisk, NULL)) ||
        (status = services->HandleProtocol(kernel, &IMAGE, (void **)&image)))
        return status;
    image->LoadOptions = arguments.start;
    image->LoadOptionsSize = arguments.size;
    return services->StartImage(kernel, NULL, NULL);
}
