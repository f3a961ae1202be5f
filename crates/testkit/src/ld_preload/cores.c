/* LD_PRELOAD library that makes a process see CORES processors. `.ci/test` and `.ci/macos` build it, and define that number. */
#define _GNU_SOURCE
#include <sched.h>

int sched_getaffinity(pid_t process, size_t mask_bytes, cpu_set_t *mask) {
    (void)process;
    CPU_ZERO_S(mask_bytes, mask);
    for (int cpu = 0; cpu < CORES; cpu++) {
        CPU_SET_S(cpu, mask_bytes, mask);
    }
    return 0;
}
