/* A userspace router that delays packets between network namespaces.
 *
 *     router MILLISECONDS DEVICE...
 *
 * creates the devices and prints "ready". Packets for 10.77.0.N go to device N. The last device is the control host, where the
 * test runs; its traffic is not delayed. Each two bytes on stdin are bit masks (bit N for device N) of the links that are down
 * and of those that drop large packets. The router exits when stdin is closed. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#define MAX_DEVICES 8
#define MAX_BYTES (1 << 17)
/* Each packet is preceded by an offload header, which lets the kernel pass many segments in one read. */
#define PREFIX_BYTES 10
#define TARGET (PREFIX_BYTES + 19)
/* The largest packet that a link with an MTU black hole forwards. */
#define SMALL_BYTES (PREFIX_BYTES + 1300)

struct packet {
    struct packet *next;
    long long due;
    int from, to;
    size_t length;
    char bytes[];
};

static void need(int is_fine, const char *what) {
    if (is_fine) return;
    perror(what);
    exit(1);
}

static long long now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000000000LL + time.tv_nsec;
}

static int device(const char *name) {
    struct ifreq request = {0};
    strncpy(request.ifr_name, name, IFNAMSIZ - 1);
    request.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR;
    int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    need(fd >= 0, "/dev/net/tun");
    need(ioctl(fd, TUNSETIFF, &request) == 0, name);
    need(ioctl(fd, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4) == 0, name);
    return fd;
}

int main(int count, char **arguments) {
    static char bytes[MAX_BYTES];
    struct pollfd inputs[MAX_DEVICES] = {{.fd = 0, .events = POLLIN}};
    int control = count - 2;
    need(control >= 1 && control < MAX_DEVICES, "usage: router MILLISECONDS DEVICE...");
    long long delay = atoll(arguments[1]) * 1000000;
    for (int number = 1; number <= control; number++) {
        inputs[number] = (struct pollfd){.fd = device(arguments[number + 1]), .events = POLLIN};
    }
    puts("ready");
    fflush(stdout);

    unsigned char cables[2] = {0};
    /* The delay is constant, so a FIFO queue is sufficient. */
    struct packet *first = NULL, **end = &first;
    for (;;) {
        long long left = first ? first->due - now() : 0;
        if (left < 0) left = 0;
        struct timespec wait = {left / 1000000000, left % 1000000000};
        need(ppoll(inputs, control + 1, first ? &wait : NULL, NULL) >= 0, "ppoll");
        if (inputs[0].revents && read(0, cables, 2) != 2) return 0;
        for (int from = 1; from <= control; from++) {
            ssize_t length = inputs[from].revents ? read(inputs[from].fd, bytes, sizeof bytes) : 0;
            if (length <= TARGET || bytes[PREFIX_BYTES] >> 4 != 4) continue;
            int to = bytes[TARGET];
            if (to < 1 || to > control) continue;
            if (from == control || to == control) {
                (void)!write(inputs[to].fd, bytes, length);
                continue;
            }
            struct packet *packet = malloc(sizeof *packet + length);
            need(packet != NULL, "malloc");
            *packet = (struct packet){.due = now() + delay, .from = from, .to = to, .length = length};
            memcpy(packet->bytes, bytes, length);
            *end = packet;
            end = &packet->next;
        }
        while (first && first->due <= now()) {
            struct packet *packet = first;
            first = packet->next;
            if (!first) end = &first;
            int way = 1 << packet->from | 1 << packet->to;
            int is_cut = cables[0] & way || (cables[1] & way && packet->length > SMALL_BYTES);
            if (!is_cut) (void)!write(inputs[packet->to].fd, packet->bytes, packet->length);
            free(packet);
        }
    }
}
