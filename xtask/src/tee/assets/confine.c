/*
 * Runs a program of the node image with no more rights than it needs (ADR 0077), as systemd does for the package's unit.
 *
 * Usage: confine UID [CAPABILITY | WRITABLE-PATH]... -- PROGRAM [ARGUMENT]...
 * The program can read the ramdisk, /proc and /sys, execute the ramdisk's programs, and write only below the given paths. A path that
 * does not exist, such as the device of another platform, is left out. If the kernel lacks one of the means, nothing runs.
 * Source: the kernel's Documentation/userspace-api/landlock.rst and seccomp_filter.rst; capabilities(7).
 */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <linux/audit.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/landlock.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define COUNT(array) (sizeof(array) / sizeof *(array))
#define MUST(call) ((call) < 0 ? err(126, "%s", #call) : (void)0)

/* Debian 12's headers are older than the image's kernel. */
#define SET_MDWE 65
#define TRUNCATE (1 << 14)

#define FS(name) LANDLOCK_ACCESS_FS_##name
#define READ (FS(READ_FILE) | FS(READ_DIR))
#define WRITE (READ | FS(WRITE_FILE) | TRUNCATE | FS(MAKE_REG) | FS(MAKE_DIR) | FS(REMOVE_FILE) | FS(REMOVE_DIR) | FS(REFER))
#define OF_A_FILE (FS(EXECUTE) | FS(READ_FILE) | FS(WRITE_FILE) | TRUNCATE)

static const struct {
    const char *name;
    int number;
} CAPABILITIES[] = {
    {"dac_override", CAP_DAC_OVERRIDE}, {"net_admin", CAP_NET_ADMIN}, {"net_bind_service", CAP_NET_BIND_SERVICE}, {"net_raw", CAP_NET_RAW},
};

/* A part of systemd's @system-service without @privileged. `socket` has a rule of its own. */
#define N(name) SYS_##name
static const int CALLS[] = {
    N(read), N(write), N(readv), N(writev), N(pread64), N(pwrite64), N(preadv), N(pwritev), N(lseek), N(close), N(close_range), N(dup),
    N(dup2), N(dup3), N(pipe), N(pipe2), N(ioctl), N(fcntl), N(flock), N(sendfile), N(splice), N(copy_file_range),

    N(open), N(openat), N(access), N(faccessat), N(faccessat2), N(stat), N(lstat), N(fstat), N(newfstatat), N(statx), N(statfs), N(fstatfs),
    N(getdents64), N(getcwd), N(chdir), N(readlink), N(readlinkat), N(mkdir), N(mkdirat), N(rmdir), N(unlink), N(unlinkat), N(rename),
    N(renameat), N(renameat2), N(link), N(linkat), N(ftruncate), N(fallocate), N(fadvise64), N(fsync), N(fdatasync), N(umask),

    N(brk), N(mmap), N(munmap), N(mremap), N(mprotect), N(madvise), N(mlock), N(munlock), N(mlockall), N(membarrier),

    N(socketpair), N(bind), N(listen), N(accept), N(accept4), N(connect), N(shutdown), N(getsockname), N(getpeername), N(getsockopt),
    N(setsockopt), N(sendto), N(sendmsg), N(sendmmsg), N(recvfrom), N(recvmsg), N(recvmmsg),

    N(poll), N(ppoll), N(select), N(pselect6), N(epoll_create1), N(epoll_ctl), N(epoll_wait), N(epoll_pwait), N(eventfd2), N(futex),
    N(nanosleep), N(clock_nanosleep), N(clock_gettime), N(clock_getres), N(gettimeofday), N(time), N(times), N(alarm), N(setitimer),

    N(execve), N(clone), N(clone3), N(fork), N(vfork), N(wait4), N(waitid), N(exit), N(exit_group), N(arch_prctl), N(prctl), N(rseq),
    N(set_tid_address), N(set_robust_list), N(setsid), N(kill), N(tgkill), N(rt_sigaction), N(rt_sigprocmask), N(rt_sigreturn),
    N(rt_sigsuspend), N(sigaltstack), N(restart_syscall), N(sched_yield), N(sched_getaffinity), N(getpriority), N(setpriority),
    N(prlimit64), N(getrlimit), N(setrlimit), N(getrusage),

    N(getpid), N(getppid), N(gettid), N(getuid), N(geteuid), N(getgid), N(getegid), N(getgroups), N(getcpu), N(getrandom), N(uname),
    N(sysinfo),
};

static void allow_path(int rules, const char *path, __u64 access)
{
    struct stat status;
    int file = open(path, O_PATH | O_CLOEXEC);
    if (file < 0 && errno == ENOENT)
        return;
    MUST(fstat(file, &status));
    struct landlock_path_beneath_attr rule = {S_ISDIR(status.st_mode) ? access : access & OF_A_FILE, file};
    MUST(syscall(SYS_landlock_add_rule, rules, LANDLOCK_RULE_PATH_BENEATH, &rule, 0));
}

static __u32 capability(const char *name)
{
    for (size_t at = 0; at < COUNT(CAPABILITIES); at++)
        if (!strcmp(name, CAPABILITIES[at].name))
            return 1u << CAPABILITIES[at].number;
    errx(126, "expected a capability or an absolute path, got %s", name);
}

static void become(uid_t user, __u32 kept)
{
    for (int number = 0; prctl(PR_CAPBSET_READ, number) >= 0; number++)
        if (!((__u64)kept >> number & 1))
            MUST(prctl(PR_CAPBSET_DROP, number));
    MUST(prctl(PR_SET_KEEPCAPS, 1));
    MUST(setgroups(0, NULL));
    MUST(setresgid(user, user, user));
    MUST(setresuid(user, user, user));

    /* Only ambient capabilities outlast execve, and only an inheritable one can be ambient. */
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
    struct __user_cap_data_struct sets[2] = {{kept, kept, kept}};
    MUST(syscall(SYS_capset, &header, sets));
    for (int number = 0; number < 32; number++)
        if (kept >> number & 1)
            MUST(prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, number, 0, 0));
}

/* A refused call fails instead of killing the program, because a node that ends may lose its share. */
static void filter_calls(int configures_network)
{
#define LOAD(field) (struct sock_filter) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))
#define SKIP_ONE_IF(value) (struct sock_filter) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, value, 1, 0)
#define SKIP_ONE_UNLESS(value) (struct sock_filter) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, value, 0, 1)
#define ALLOW (struct sock_filter) BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW)
#define REFUSE (struct sock_filter) BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EPERM)
    const int families[] = {AF_UNIX, AF_INET, AF_INET6, AF_NETLINK, AF_PACKET};
    struct sock_filter code[2 * (COUNT(CALLS) + COUNT(families)) + 8], *next = code;
    *next++ = LOAD(arch), *next++ = SKIP_ONE_IF(AUDIT_ARCH_X86_64), *next++ = REFUSE;
    *next++ = LOAD(nr);
    for (size_t at = 0; at < COUNT(CALLS); at++)
        *next++ = SKIP_ONE_UNLESS(CALLS[at]), *next++ = ALLOW;
    *next++ = SKIP_ONE_IF(SYS_socket), *next++ = REFUSE;
    *next++ = LOAD(args[0]);
    for (size_t at = 0; at < (configures_network ? COUNT(families) : 3); at++)
        *next++ = SKIP_ONE_UNLESS(families[at]), *next++ = ALLOW;
    *next++ = REFUSE;
    struct sock_fprog program = {next - code, code};
    MUST(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program));
}

int main(int count, char **arguments)
{
    uid_t user = count > 1 ? atoi(arguments[1]) : 0;
    if (!user)
        errx(126, "usage: confine UID [CAPABILITY | WRITABLE-PATH]... -- PROGRAM [ARGUMENT]...");

    struct landlock_ruleset_attr handled = {.handled_access_fs = 2 * TRUNCATE - 1};
    int rules = syscall(SYS_landlock_create_ruleset, &handled, sizeof handled, 0);
    if (rules < 0)
        err(126, "expected a kernel with Landlock, of Linux 6.3 or later");
    for (const char **path = (const char *[]){"/bin", "/sbin", "/lib", "/lib64", "/etc", NULL}; *path; path++)
        allow_path(rules, *path, READ | FS(EXECUTE));
    for (const char **path = (const char *[]){"/proc", "/sys", "/dev/urandom", NULL}; *path; path++)
        allow_path(rules, *path, READ);
    allow_path(rules, "/dev/null", WRITE);

    __u32 kept = 0;
    for (arguments += 2; *arguments && strcmp(*arguments, "--"); arguments++)
        if (**arguments == '/')
            allow_path(rules, *arguments, WRITE);
        else
            kept |= capability(*arguments);
    if (!*arguments || !*++arguments)
        errx(126, "expected -- and a program");

    become(user, kept);
    MUST(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    /* No memory is both writable and executable, and none becomes executable later. */
    MUST(prctl(SET_MDWE, 1, 0, 0, 0));
    MUST(syscall(SYS_landlock_restrict_self, rules, 0));
    filter_calls(kept >> CAP_NET_ADMIN & 1);
    execve(*arguments, arguments, (char *[]){"PATH=/bin", NULL});
    err(126, "cannot run %s", *arguments);
}
