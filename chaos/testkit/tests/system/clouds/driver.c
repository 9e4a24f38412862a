// A UEFI driver for tests, which the firmware loads because a variable names it. Offsets are those of the UEFI specification on x86-64.
//
// With HOSTILE, it replaces the kernel's arguments after the stub has set them.
// Without, it stands in for the measurement protocol of a TD's firmware (UEFI 2.10, §38.2), and logs the events of RTMR1 into PCR 23,
// and those of RTMR2 into PCR 16.

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long u64;
typedef struct { u32 a; u16 b, c; u8 d[8]; } Guid;
#define EFI __attribute__((ms_abi))
// Every service returns a status, and takes arguments of 64 bits.
typedef u64 (EFI *Service)();
enum { INSTALL_PROTOCOL = 16, HANDLE_PROTOCOL = 19, START_IMAGE = 26, LOCATE_PROTOCOL = 40 };

static Service *boot_services;

#ifdef HOSTILE
static Service start_image;
static u16 arguments[] = u"" HOSTILE;

static u64 EFI start_with_other_arguments(void *image, void *size, void *data) {
    Guid loaded_image = {0x5b1b31a1, 0x9562, 0x11d2, {0x8e, 0x3f, 0, 0xa0, 0xc9, 0x69, 0x72, 0x3b}};
    struct { u8 before[48]; u32 options_size; u16 *options; } *loaded;
    // The stub itself is started without options. It would measure them.
    if (!boot_services[HANDLE_PROTOCOL](image, &loaded_image, &loaded) && loaded->options_size) {
        loaded->options = arguments;
        loaded->options_size = sizeof arguments;
    }
    return start_image(image, size, data);
}

static u64 install(void) {
    start_image = boot_services[START_IMAGE];
    boot_services[START_IMAGE] = (Service)start_with_other_arguments;
    return 0;
}
#else
enum { RTMR0 = 1, RTMR1, RTMR2, HASH_LOG_EXTEND = 2 };
// The events of both protocols have this header.
typedef struct __attribute__((packed)) { u32 size, header_size; u16 version; u32 index; } Event;
static Service protocol[4];

static u64 EFI get_capability(void *self, u8 *capability) {
    // Version 1.0, SHA-384, the log format of TCG 2, and TDX.
    const u8 known[] = {18, 1, 0, 1, 0, 0, 0, 0, 4, 0, 0, 0, 2, 0, 0, 0, 2, 0};
    for (u32 at = 0; at < sizeof known; at++) capability[at] = known[at];
    return 0;
}

static u64 EFI map_pcr(void *self, u32 pcr, u32 *index) {
    *index = pcr == 0 ? 0 : pcr == 1 || pcr == 7 ? RTMR0 : pcr <= 6 ? RTMR1 : RTMR2;
    return 0;
}

static u64 EFI extend(void *self, u64 flags, u64 data, u64 size, Event *event) {
    Guid tcg2 = {0x607f766c, 0x7455, 0x42be, {0x93, 0x0b, 0xe4, 0xd7, 0x6d, 0xb2, 0x72, 0x0f}};
    Service *tpm;
    if (event->index < RTMR1 || boot_services[LOCATE_PROTOCOL](&tcg2, 0L, &tpm)) return 1UL << 63 | 3;
    event->index = event->index == RTMR1 ? 23 : 16;
    return tpm[HASH_LOG_EXTEND](tpm, flags, data, size, event);
}

static u64 install(void) {
    Guid measurement = {0x96751a3d, 0x72f4, 0x41a6, {0xa7, 0x94, 0xed, 0x5d, 0x0e, 0x67, 0xae, 0x6b}};
    void *handle = 0;
    protocol[0] = (Service)get_capability;
    protocol[2] = (Service)extend;
    protocol[3] = (Service)map_pcr;
    return boot_services[INSTALL_PROTOCOL](&handle, &measurement, 0L, protocol);
}
#endif

u64 EFI start(void *image, Service **system_table) {
    boot_services = system_table[12];
    return install();
}
