// A library for LD_PRELOAD that makes the monotonic clock skip a pause of the process, as it does when the machine is suspended.
// The file that SUSPENDED_NS names holds the total length of the pauses, as a 64-bit number of nanoseconds.
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const int64_t NS_PER_SECOND = 1000000000;
static const volatile int64_t *suspended_ns;

__attribute__((constructor)) static void map_file(void) {
    suspended_ns = mmap(NULL, sizeof *suspended_ns, PROT_READ, MAP_SHARED, open(getenv("SUSPENDED_NS"), O_RDONLY), 0);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int64_t before = suspended_ns ? *suspended_ns : 0;
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result != 0 || clock != CLOCK_MONOTONIC || !suspended_ns) return result;
    // The pause began within this call.
    if (before != *suspended_ns) return clock_gettime(clock, time);
    int64_t ns = time->tv_sec * NS_PER_SECOND + time->tv_nsec - before;
    *time = (struct timespec){ns / NS_PER_SECOND, ns % NS_PER_SECOND};
    return 0;
}
