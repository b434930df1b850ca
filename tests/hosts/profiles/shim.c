/* Replaces functions of the C library through LD_PRELOAD. Each profile defines the macros of the parts that it needs. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <sched.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#define REAL(name) ((typeof(&name))dlsym(RTLD_NEXT, #name))
#define FAIL(code) return errno = code, -1

/* Allocators call sysconf while they start, so it cannot use dlsym, which allocates. */
extern long __sysconf(int);

long sysconf(int key) {
#ifdef CPUS
    if (key == _SC_NPROCESSORS_ONLN || key == _SC_NPROCESSORS_CONF) return CPUS;
#endif
#ifdef OPEN_FILES
    if (key == _SC_OPEN_MAX) return OPEN_FILES;
#endif
    return __sysconf(key);
}

#ifdef CPUS
int get_nprocs(void) { return CPUS; }
int get_nprocs_conf(void) { return CPUS; }

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    if (size * 8 < CPUS) FAIL(EINVAL);
    memset(set, 0, size);
    for (int cpu = 0; cpu < CPUS; cpu++) CPU_SET_S(cpu, size, set);
    return 0;
}
#endif

#ifdef NO_CLOSE_RANGE
int close_range(unsigned first, unsigned last, int flags) { FAIL(ENOSYS); }
#endif

#ifdef NO_IPV6
int socket(int family, int type, int protocol) {
    if (family == AF_INET6) FAIL(EAFNOSUPPORT);
    return REAL(socket)(family, type, protocol);
}
#endif

#ifdef NO_FALLOCATE
int fallocate64(int file, int mode, off_t at, off_t size) { FAIL(EOPNOTSUPP); }
int posix_fallocate64(int file, off_t at, off_t size) { return EOPNOTSUPP; }
#endif

#ifdef MACOS
enum { SOL_LOCAL = 0, LOCAL_PEERCRED = 1, LOCAL_PEERPID = 2 };

int prctl(int option, ...) { FAIL(ENOSYS); }

/* A job's guard does not load as_on_macos.py, and must read the same clock as its parent. */
int clock_gettime(clockid_t id, struct timespec *at) {
    return REAL(clock_gettime)(id == CLOCK_BOOTTIME ? CLOCK_MONOTONIC : id, at);
}

int gethostuuid(char *id, void *wait) {
    memset(id, 7, 16);
    return 0;
}

int getsockopt(int sock, int level, int name, void *value, socklen_t *size) {
    if (level != SOL_LOCAL || name > LOCAL_PEERPID) return REAL(getsockopt)(sock, level, name, value, size);
    int buffer = 4096; /* Linux doubles this, to the 8 KiB that a Unix socket buffers on macOS */
    setsockopt(sock, SOL_SOCKET, SO_SNDBUF, &buffer, sizeof buffer);
    struct ucred peer;
    socklen_t length = sizeof peer;
    if (REAL(getsockopt)(sock, SOL_SOCKET, SO_PEERCRED, &peer, &length)) return -1;
    if (name == LOCAL_PEERCRED) ((int *)value)[1] = peer.uid;
    else *(int *)value = peer.pid;
    return 0;
}
#endif
