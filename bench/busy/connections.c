/* Short TCP connections, cheap enough not to disturb a measurement.
 *
 *   connections serve PORT                           answers each with one byte and closes it; discards datagrams
 *   connections open ADDRESS PORT COUNT RATE [FROM]  prints "STALLED FAILED RESENT SECONDS"
 *
 * With RATE 0, each connection follows the end of the last. FROM is the first of 250 source addresses. A connection
 * has stalled if it failed or took 0.9 s. RESENT counts the stalled ones that sent a packet again, unlike those
 * that only waited for a CPU. */
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/resource.h>
#include <time.h>
#include <unistd.h>

#define MUST(x) do { if (!(x)) { perror(#x); exit(1); } } while (0)
enum { DESCRIPTORS = 4096, SOURCES = 250, EVENTS = 64, POLL_MS = 100 };
static const double STALL_S = 0.9, TIMEOUT_S = 5;

static double began[DESCRIPTORS];
static long ended, stalled, failed, resent;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void serve(int port) {
    struct sockaddr_in own = {AF_INET, htons(port)};
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    MUST(!bind(socket(AF_INET, SOCK_DGRAM, 0), (void *)&own, sizeof own));
    MUST(!bind(listener, (void *)&own, sizeof own) && !listen(listener, 4096));
    for (;;) {
        int fd = accept(listener, 0, 0);
        send(fd, "x", 1, MSG_NOSIGNAL | MSG_MORE);
        close(fd);
    }
}

static void end(int fd, int is_answered) {
    ended++;
    failed += !is_answered;
    if (!is_answered || now() - began[fd] >= STALL_S) {
        struct tcp_info info;
        MUST(!getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &(socklen_t){sizeof info}));
        stalled++;
        resent += info.tcpi_total_retrans > 0;
    }
    began[fd] = 0;
    close(fd);
}

static void begin(int poller, struct sockaddr_in to, const char *from, long number) {
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
    MUST(fd >= 0);
    if (from) {
        struct sockaddr_in own = {AF_INET, 0, {htonl(ntohl(inet_addr(from)) + number % SOURCES)}};
        MUST(!setsockopt(fd, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, &(int){1}, sizeof(int)));
        MUST(!bind(fd, (void *)&own, sizeof own));
    }
    began[fd] = now();
    connect(fd, (void *)&to, sizeof to);
    MUST(!epoll_ctl(poller, EPOLL_CTL_ADD, fd, &(struct epoll_event){EPOLLRDHUP, {.fd = fd}}));
}

static void open_all(struct sockaddr_in to, long count, double rate, const char *from) {
    int poller = epoll_create1(0);
    double start = now(), swept = start;
    MUST(!setrlimit(RLIMIT_NOFILE, &(struct rlimit){DESCRIPTORS, DESCRIPTORS}));
    for (long begun = 0; ended < count;) {
        struct epoll_event ready[EVENTS];
        char answer;
        if (begun < count && (rate ? begun <= (now() - start) * rate : begun == ended))
            begin(poller, to, from, begun++);
        double wait_ms = rate && begun < count ? (start + begun / rate - now()) * 1e3 : POLL_MS;
        for (int i = epoll_wait(poller, ready, EVENTS, wait_ms > 0 ? wait_ms + 1 : 0); i-- > 0;)
            end(ready[i].data.fd, recv(ready[i].data.fd, &answer, 1, 0) == 1);
        if (now() < swept + POLL_MS / 1e3)
            continue;
        swept = now();
        for (int fd = 0; fd < DESCRIPTORS; fd++)
            if (began[fd] && swept - began[fd] > TIMEOUT_S)
                end(fd, 0);
    }
    printf("%ld %ld %ld %f\n", stalled, failed, resent, now() - start);
}

int main(int count, char **arg) {
    if (count == 3 && !strcmp(arg[1], "serve"))
        serve(atoi(arg[2]));
    if (count < 6 || strcmp(arg[1], "open"))
        return 2;
    struct sockaddr_in to = {AF_INET, htons(atoi(arg[3])), {inet_addr(arg[2])}};
    open_all(to, atol(arg[4]), atof(arg[5]), arg[6]);
}
