/* LD_PRELOAD library that plays a drive that does not respond. Instead of hanging, a process exits with code 99 when it resolves or
 * examines a path that contains "stalled-drive". */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <string.h>
#include <unistd.h>

static void exit_if_stalled(const char *path) {
    if (path && strstr(path, "stalled-drive")) _exit(99);
}

char *realpath(const char *path, char *resolved) {
    char *(*next)(const char *, char *) = dlsym(RTLD_NEXT, "realpath");
    exit_if_stalled(path);
    return next(path, resolved);
}

int statx(int directory, const char *path, int flags, unsigned mask, void *status) {
    int (*next)(int, const char *, int, unsigned, void *) = dlsym(RTLD_NEXT, "statx");
    exit_if_stalled(path);
    return next(directory, path, flags, mask, status);
}
