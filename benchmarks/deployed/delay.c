// delay DEVICE MICROSECONDS: return each packet of a tun device to the kernel after a delay.
// Many kernels lack netem, and a Python loop would take CPU time from the programs that are measured.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { SECOND = 1000000000, PACKET_BYTES_MAX = 66000 };

struct packet {
    struct packet *next;
    long long due;
    ssize_t size;
    char data[PACKET_BYTES_MAX];
};

static struct packet *oldest, *newest;
static struct packet *unused;  // a stack, so that a buffer is reused while it is in the CPU's cache

static long long now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (long long)time.tv_sec * SECOND + time.tv_nsec;
}

static void take_packet(int tun, long long delay) {
    if (!unused && !(unused = calloc(1, sizeof *unused))) err(1, "calloc");
    struct packet *packet = unused;
    unused = packet->next;
    packet->next = NULL;
    packet->due = now() + delay;
    if ((packet->size = read(tun, packet->data, sizeof packet->data)) < 0) err(1, "read");
    if (oldest) newest->next = packet;
    else oldest = packet;
    newest = packet;
}

static void return_packet(int tun) {
    struct packet *packet = oldest;
    if (write(tun, packet->data, packet->size) < 0) err(1, "write");
    oldest = packet->next;
    packet->next = unused;
    unused = packet;
}

int main(int argc, char **argv) {
    if (argc != 3) errx(2, "usage: delay DEVICE MICROSECONDS");
    struct ifreq device = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    strncpy(device.ifr_name, argv[1], IFNAMSIZ - 1);
    int tun = open("/dev/net/tun", O_RDWR);
    // As with a network card, the kernel computes no checksums.
    if (tun < 0 || ioctl(tun, TUNSETIFF, &device) || ioctl(tun, TUNSETOFFLOAD, TUN_F_CSUM)) err(1, "%s", argv[1]);
    prctl(PR_SET_TIMERSLACK, 1000);
    close(STDOUT_FILENO);  // ready

    for (long long delay = 1000 * atoll(argv[2]), left = 0;;) {
        while (oldest && (left = oldest->due - now()) <= 0) return_packet(tun);
        struct timespec timeout = {left / SECOND, left % SECOND};
        struct pollfd readable = {.fd = tun, .events = POLLIN};
        if (ppoll(&readable, 1, oldest ? &timeout : NULL, NULL) > 0) take_packet(tun, delay);
    }
}
