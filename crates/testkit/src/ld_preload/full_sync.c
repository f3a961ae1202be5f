/* LD_PRELOAD library that makes each sync slower, as F_FULLFSYNC is on macOS. `.ci/macos` builds it. Unlike slow_sync.c, it needs no
 * environment variable, so it also works in the programs that tests start. */
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

/* The assumed time in which a laptop's SSD flushes its cache. It was not measured on a Mac. */
#define FLUSH_MICROSECONDS 4000

int fsync(int fd) {
    usleep(FLUSH_MICROSECONDS);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) { return fsync(fd); }
