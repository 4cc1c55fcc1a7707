/* A preloaded library that offsets the wall clock of every program on a lab host.
 *
 * $SOAK_CLOCKS/HOSTNAME holds the offset in nanoseconds, as a signed 64-bit integer. Every call reads the current
 * value, so the clock can step while programs run. Monotonic clocks are unaffected, as on a real host. Absolute
 * wall-clock deadlines are converted back to real time before they are passed to the kernel.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000LL

static const int64_t none = 0;
static const volatile int64_t *offset = &none;

static int (*real_gettime)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);

__attribute__((constructor)) static void begin(void)
{
    char path[PATH_MAX], host[HOST_NAME_MAX + 1] = "";
    const char *folder = getenv("SOAK_CLOCKS");

    real_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    if (!folder || gethostname(host, sizeof host - 1))
        return;
    snprintf(path, sizeof path, "%s/%s", folder, host);
    int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file < 0)
        return;
    void *seen = mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    if (seen != MAP_FAILED)
        offset = seen;
}

static struct timespec moved(struct timespec at, int64_t by)
{
    int64_t whole = at.tv_sec * SECOND + at.tv_nsec + by;
    return (struct timespec){.tv_sec = whole / SECOND, .tv_nsec = whole % SECOND};
}

int clock_gettime(clockid_t clock, struct timespec *at)
{
    if (!real_gettime)
        real_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    int status = real_gettime(clock, at);
    if (status == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        *at = moved(*at, *offset);
    return status;
}

int gettimeofday(struct timeval *at, void *zone)
{
    struct timespec now;
    (void)zone;
    if (clock_gettime(CLOCK_REALTIME, &now))
        return -1;
    *at = (struct timeval){.tv_sec = now.tv_sec, .tv_usec = now.tv_nsec / 1000};
    return 0;
}

time_t time(time_t *at)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (at)
        *at = now.tv_sec;
    return now.tv_sec;
}

/* gRPC's threads wait on futexes with absolute wall-clock deadlines. */
long syscall(long number, ...)
{
    va_list rest;
    long given[6];
    struct timespec real;

    va_start(rest, number);
    for (int i = 0; i < 6; i++)
        given[i] = va_arg(rest, long);
    va_end(rest);
    if (!real_syscall)
        real_syscall = dlsym(RTLD_NEXT, "syscall");
    if (number == SYS_futex && (given[1] & FUTEX_CLOCK_REALTIME) && given[3]) {
        real = moved(*(const struct timespec *)given[3], -*offset);
        given[3] = (long)&real;
    }
    return real_syscall(number, given[0], given[1], given[2], given[3], given[4], given[5]);
}
