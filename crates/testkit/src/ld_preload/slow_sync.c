/* LD_PRELOAD library that delays fsync and fdatasync. SYNC_DELAY names a file whose first 4 bytes are the delay in milliseconds, in
 * native byte order. Changes apply to the next sync. If SYNC_SKIP_DISK is set, a sync consists of the delay alone. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static const volatile uint32_t *delay_ms;
static int skips_disk;

__attribute__((constructor)) static void map_control_file(void) {
    const char *path = getenv("SYNC_DELAY");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    void *mapping = mmap(NULL, sizeof *delay_ms, PROT_READ, MAP_SHARED, file, 0);
    /* Abort, because a test without the delay would prove nothing. */
    if (mapping == MAP_FAILED) abort();
    delay_ms = mapping;
    skips_disk = getenv("SYNC_SKIP_DISK") != NULL;
    close(file);
}

static int delayed(long call, int fd) {
    if (delay_ms && *delay_ms) usleep(1000 * *delay_ms);
    return skips_disk ? 0 : syscall(call, fd);
}

int fsync(int fd) { return delayed(SYS_fsync, fd); }
int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }
