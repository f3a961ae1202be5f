/* LD_PRELOAD library that skips each sleep of 30 s or more, and prints its length in microseconds to standard error. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <time.h>

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *length, struct timespec *remaining) {
    if (flags == 0 && length->tv_sec >= 30) {
        dprintf(2, "skipped sleep: %lld\n", length->tv_sec * 1000000LL + length->tv_nsec / 1000);
        return 0;
    }
    __typeof__(clock_nanosleep) *original = dlsym(RTLD_NEXT, "clock_nanosleep");
    return original(clock, flags, length, remaining);
}

/* Which of the two functions Rust calls depends on its version. */
int nanosleep(const struct timespec *length, struct timespec *remaining) {
    int error = clock_nanosleep(CLOCK_MONOTONIC, 0, length, remaining);
    if (error == 0) return 0;
    errno = error;
    return -1;
}
