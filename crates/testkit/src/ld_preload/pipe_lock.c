// Gives pipes on standard input the lock that they have on Windows: while one thread waits in a read, a query of the
// same pipe waits too. Wine does not have that lock.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <stdbool.h>
#include <sys/stat.h>
#include <unistd.h>

static pthread_mutex_t input_lock = PTHREAD_MUTEX_INITIALIZER;

// Takes the lock if `fd` is standard input and a pipe. Returns whether it did.
static bool lock_input_pipe(int fd) {
    struct stat status;
    if (fd != STDIN_FILENO || fstat(fd, &status) != 0 || !S_ISFIFO(status.st_mode)) return false;
    pthread_mutex_lock(&input_lock);
    return true;
}

ssize_t read(int fd, void *buffer, size_t size) {
    ssize_t (*real_read)(int, void *, size_t) = dlsym(RTLD_NEXT, "read");
    bool is_locked = lock_input_pipe(fd);
    ssize_t count = real_read(fd, buffer, size);
    if (is_locked) pthread_mutex_unlock(&input_lock);
    return count;
}

int isatty(int fd) {
    int (*real_isatty)(int) = dlsym(RTLD_NEXT, "isatty");
    bool is_locked = lock_input_pipe(fd);
    int is_terminal = real_isatty(fd);
    if (is_locked) pthread_mutex_unlock(&input_lock);
    return is_terminal;
}
