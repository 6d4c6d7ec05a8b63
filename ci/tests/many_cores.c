// A library for LD_PRELOAD that tells a process that it may run on 16 cores.

#define _GNU_SOURCE
#include <sched.h>

int sched_getaffinity(pid_t pid, size_t bytes, cpu_set_t *cores) {
    (void)pid;
    CPU_ZERO_S(bytes, cores);
    for (int core = 0; core < 16; core++) CPU_SET_S(core, bytes, cores);
    return 0;
}
