/* Gives a program a wall clock that is wrong, by LD_PRELOAD. CLOCK_AHEAD names a file whose first 8 bytes say by how many seconds it is ahead,
 * in the machine's own order; the program sees at once when they change. Its monotonic clock stays right. */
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
    /* A test with a right clock would prove nothing. */
    if (!right_clock || seconds == MAP_FAILED) abort();
    ahead = seconds;
    close(file);
}

int clock_gettime(clockid_t which, struct timespec *now) {
    /* Others may ask before this library has begun. */
    if (!right_clock) right_clock = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int failed = right_clock(which, now);
    if (!failed && ahead && (which == CLOCK_REALTIME || which == CLOCK_REALTIME_COARSE)) now->tv_sec += *ahead;
    return failed;
}
