/* LD_PRELOAD library that refuses to bind any socket, as a sandbox does. */
#include <errno.h>
#include <sys/socket.h>

int bind(int socket, const struct sockaddr *address, socklen_t length) {
    (void)socket;
    (void)address;
    (void)length;
    errno = EACCES;
    return -1;
}
