/* Measures the CPU time of the whole guest, which under `qemu -icount shift=0` is its instructions.
 *
 *   load idle SECONDS                                            per second
 *   load KIND AMOUNT FLOWS NETNS_A NETNS_B ADDRESS_B [SAMPLES]   per byte, or with `trips` per round trip
 *
 * Each request gets a 64-byte reply. A flow's requests are all its bytes at once (bulk), 64 bytes (trips), 4 KiB
 * (requests), or 32 datagrams of 1,200 bytes (udp).
 *
 * Prints one number for each round. SAMPLES is a file for the kernel's sampled instruction pointers. With several
 * CPUs, clients run on the first and servers on the others, and count.c measures between two marks instead. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <linux/perf_event.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define MUST(x) do { if (!(x)) { perror(#x); exit(1); } } while (0)
enum { ROUNDS = 5, SMALL = 64, PORT = 7001, SPIN_INSTRUCTIONS = 256, PAGE = 4096, TIMEOUT_S = 120 };
enum { MARKED_ROUNDS = 2, REQUEST = 4096, DATAGRAM = 1200, BURST = 32 * DATAGRAM };

static volatile long spins;
static long request, repeats, udp, cpus;
static char buffer[1 << 17];
static pthread_barrier_t turn;

/* Runs only while nothing else does, and so counts the idle time. */
static void *spin(void *unused) {
    MUST(!sched_setscheduler(0, SCHED_IDLE, &(struct sched_param){0}));
    asm volatile("1: .rept 254; nop; .endr; incq %0; jmp 1b" : "+m"(spins));
    return unused;
}

static long busy_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC_RAW, &now);
    return now.tv_sec * 1000000000 + now.tv_nsec - SPIN_INSTRUCTIONS * spins;
}

static void transfer(long fd, long left, int sending) {
    for (long n, most = udp ? DATAGRAM : sizeof buffer; left; left -= n) {
        n = left < most ? left : most;
        MUST((n = sending ? write(fd, buffer, n) : read(fd, buffer, n)) > 0);
    }
}

static void *serve(void *fd) {
    for (;;) {
        transfer((long)fd, request, 0);
        transfer((long)fd, SMALL, 1);
    }
}

static void *call(void *fd) {
    for (;;) {
        pthread_barrier_wait(&turn);
        for (long i = 0; i < repeats; i++) {
            transfer((long)fd, request, 1);
            transfer((long)fd, SMALL, 0);
        }
        pthread_barrier_wait(&turn);
    }
}

static void start(void *(*work)(void *), long argument, int cpu) {
    pthread_t thread;
    MUST(!pthread_create(&thread, 0, work, (void *)argument));
    MUST(!pthread_setaffinity_np(thread, sizeof(cpu_set_t), &(cpu_set_t){{1L << cpu}}));
}

static int socket_in(const char *namespace) {
    MUST(!setns(open(namespace, O_RDONLY), CLONE_NEWNET));
    int fd = socket(AF_INET, udp ? SOCK_DGRAM : SOCK_STREAM, 0);
    MUST(udp || !setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int)));
    MUST(!setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int)));
    return fd;
}

static void open_flows(long flows, const char *client, const char *server, const char *address) {
    struct sockaddr_in to = {AF_INET, htons(PORT)};
    int listener = socket_in(server);
    MUST(!bind(listener, (void *)&to, sizeof to) && (udp ? flows == 1 : !listen(listener, 8)));
    to.sin_addr.s_addr = inet_addr(address);
    pthread_barrier_init(&turn, 0, flows + 1);
    for (long i = 0; i < flows; i++) {
        int fd = socket_in(client);
        MUST(!connect(fd, (void *)&to, sizeof to));
        struct sockaddr from;
        socklen_t size = sizeof from;
        if (udp)
            MUST(write(fd, "", 1) && recvfrom(listener, buffer, 1, 0, &from, &size) && !connect(listener, &from, size));
        start(serve, udp ? listener : accept(listener, 0, 0), cpus > 1 ? 1 + i % (cpus - 1) : 0);
        start(call, fd, 0);
    }
}

static long run_round(void) {
    long began = busy_ns();
    pthread_barrier_wait(&turn);
    pthread_barrier_wait(&turn);
    return busy_ns() - began;
}

static struct perf_event_mmap_page *start_sampling(void) {
    struct perf_event_attr event = {PERF_TYPE_SOFTWARE, sizeof event, .sample_period = 20011,
                                    .sample_type = PERF_SAMPLE_IP, .exclude_user = 1};
    int fd = syscall(SYS_perf_event_open, &event, -1, 0, -1, 0);
    void *ring = mmap(0, 257 * PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    MUST(ring != MAP_FAILED);
    return ring;
}

int main(int count, char **arg) {
    long amount = atol(arg[2]);
    alarm(TIMEOUT_S);
    if ((cpus = sysconf(_SC_NPROCESSORS_ONLN)) == 1)
        start(spin, 0, 0);
    if (!strcmp(arg[1], "idle")) {
        long began = busy_ns();
        sleep(amount);
        printf("%ld\n", (busy_ns() - began) / amount);
        return 0;
    }
    long flows = atol(arg[3]), trips = !strcmp(arg[1], "trips");
    udp = !strcmp(arg[1], "udp");
    request = trips ? SMALL : udp ? BURST : !strcmp(arg[1], "requests") ? REQUEST : amount / flows;
    repeats = amount / flows / (trips ? 1 : request);
    open_flows(flows, arg[4], arg[5], arg[6]);
    run_round(); /* opens the congestion window */
    for (int i = 0; cpus > 1 && i < MARKED_ROUNDS; i++) {
        asm volatile("nopl 0x00c0ffee(%rax)");
        run_round();
        asm volatile("nopl 0x01c0ffee(%rax)");
    }
    struct perf_event_mmap_page *ring = count > 7 ? start_sampling() : 0;
    for (int i = 0; cpus == 1 && i < ROUNDS; i++)
        printf("%.3f\n", (double)run_round() / amount);
    if (ring)
        fwrite((char *)ring + PAGE, 1, ring->data_head, fopen(arg[7], "w"));
}
