/* An application that keeps a fixed number of conntrack entries alive with real traffic.
 *
 *   neighbour ORDERS SERVICE OUTSIDE_ADDRESS
 *
 * The file ORDERS holds "CONNECTIONS DATAGRAMS PERIOD_S LOOKS_UP". In each period, the application makes that many
 * short connections, to SERVICE and to the outside in turns, and sends that many datagrams to SERVICE. Every period
 * uses the same source ports, so the number of entries does not depend on how long the kernel keeps them. */
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/random.h>
#include <time.h>
#include <unistd.h>

enum { PORT = 80, LOWEST_SOURCE = 1024, SOURCES = 30000, TICK_US = 250000, METRIC_PERIOD_S = 5 };

static struct in_addr service, outside;
static unsigned first_source;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void look_up(const char *name) {
    struct addrinfo *found, wanted = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM};
    if (getaddrinfo(name, 0, &wanted, &found))
        return;
    service = ((struct sockaddr_in *)found->ai_addr)->sin_addr;
    freeaddrinfo(found);
}

/* Makes one flow. A negative `number` takes a new source port. */
static void call(int type, struct in_addr address, long number) {
    struct sockaddr_in from = {AF_INET}, to = {AF_INET, htons(PORT), address};
    struct timeval patience = {.tv_usec = TICK_US};
    int fd = socket(AF_INET, type, 0);
    char answer[8];
    if (number >= 0)
        from.sin_port = htons(LOWEST_SOURCE + (first_source + number) % SOURCES);
    if (type == SOCK_STREAM) {
        setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
        setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &patience, sizeof patience);
        setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &patience, sizeof patience);
    }
    if (!bind(fd, (void *)&from, sizeof from)) {
        if (type == SOCK_DGRAM)
            sendto(fd, "up:1|g", 6, 0, (void *)&to, sizeof to);
        else if (!connect(fd, (void *)&to, sizeof to))
            recv(fd, answer, sizeof answer, MSG_WAITALL); /* until the server closes */
    }
    close(fd);
}

int main(int count, char **arg) {
    long next_connection = 0, next_datagram = 0;
    double connections_due = 0, datagrams_due = 0, last = now(), last_metric = 0;
    if (count != 4 || !inet_aton(arg[3], &outside) || getrandom(&first_source, sizeof first_source, 0) < 0)
        return 2;
    for (;; usleep(TICK_US)) {
        long connections, datagrams, looks_up;
        double period_s, elapsed_s = now() - last;
        FILE *orders = fopen(arg[1], "r");
        if (!orders || fscanf(orders, "%ld %ld %lf %ld", &connections, &datagrams, &period_s, &looks_up) != 4)
            return 1;
        fclose(orders);
        last += elapsed_s;
        if (!service.s_addr)
            look_up(arg[2]);
        if (!connections || !service.s_addr)
            continue;
        /* A task that was held up does not catch up with a burst. */
        double share = (elapsed_s < 1 ? elapsed_s : 1) / period_s;
        for (connections_due += share * connections; connections_due >= 1; connections_due--) {
            long number = next_connection++ % connections;
            if (looks_up)
                look_up(arg[2]);
            call(SOCK_STREAM, number % 2 ? outside : service, number);
        }
        for (datagrams_due += share * datagrams; datagrams_due >= 1; datagrams_due--)
            call(SOCK_DGRAM, service, next_datagram++ % datagrams);
        if (last > last_metric + METRIC_PERIOD_S) {
            call(SOCK_DGRAM, service, -1);
            last_metric = last;
        }
    }
}
