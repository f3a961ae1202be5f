/* LD_PRELOAD library that simulates an MTU black hole by dropping large writes on outbound connections. LARGE_LOST names a file
 * whose first byte enables the fault. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

/* Heartbeats and small log entries are below this size. */
#define SMALL_BYTES 1300
/* The start of the ephemeral port range. */
#define FIRST_OWN_PORT 32768

static const volatile char *is_lost;

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("LARGE_LOST");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    void *byte = mmap(NULL, 1, PROT_READ, MAP_SHARED, file, 0);
    if (byte == MAP_FAILED) abort();
    is_lost = byte;
    close(file);
}

static int gets_lost(int fd, size_t length) {
    struct sockaddr_in here;
    socklen_t size = sizeof here;
    if (length <= SMALL_BYTES || !is_lost || !*is_lost) return 0;
    if (getsockname(fd, (struct sockaddr *)&here, &size) != 0 || here.sin_family != AF_INET) return 0;
    return ntohs(here.sin_port) >= FIRST_OWN_PORT;
}

/* To the sender, packet loss looks like a full send buffer. */
static ssize_t later(void) {
    errno = EAGAIN;
    return -1;
}

ssize_t send(int fd, const void *bytes, size_t length, int flags) {
    return gets_lost(fd, length) ? later() : syscall(SYS_sendto, fd, bytes, length, flags, NULL, 0);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    size_t length = 0;
    for (int part = 0; part < count; part++) length += parts[part].iov_len;
    return gets_lost(fd, length) ? later() : syscall(SYS_writev, fd, parts, count);
}
