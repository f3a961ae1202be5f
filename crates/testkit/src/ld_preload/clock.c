/* LD_PRELOAD library that skews the wall clock. CLOCK_AHEAD names a file whose first 8 bytes are the offset in seconds, in native
 * byte order. Changes take effect immediately. The monotonic clock is not affected. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static int (*right_clock)(clockid_t, struct timespec *);
static const volatile int64_t *ahead;

__attribute__((constructor)) static void begin(void) {
    right_clock = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    const char *path = getenv("CLOCK_AHEAD");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    void *seconds = mmap(NULL, sizeof *ahead, PROT_READ, MAP_SHARED, file, 0);
    /* Abort, because a test without the skew would prove nothing. */
    if (!right_clock || seconds == MAP_FAILED) abort();
    ahead = seconds;
    close(file);
}

int clock_gettime(clockid_t which, struct timespec *now) {
    /* Other libraries may call this before this one is initialized. */
    if (!right_clock) right_clock = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int failed = right_clock(which, now);
    if (!failed && ahead && (which == CLOCK_REALTIME || which == CLOCK_REALTIME_COARSE)) now->tv_sec += *ahead;
    return failed;
}
