// Replaces the C library's clocks, entropy and syncs, for Python, Cython and Rust alike.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdarg.h>
#include <stdint.h>
#include <sys/syscall.h>
#include <sys/types.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000

// The clocks are real while this is 0, as in the process that forks the runs.
int64_t simulated_monotonic_ns = 0;
// The wall clock of the running node minus the monotonic clock.
int64_t simulated_wall_offset_ns = 0;
uint64_t simulated_entropy = 0;
// If this is not 0, the next sync fails and resets it.
int64_t simulated_sync_fails = 0;

int clock_gettime(clockid_t clock, struct timespec *result) {
    int64_t ns = simulated_monotonic_ns;
    if (ns == 0) {
        return (int)syscall(SYS_clock_gettime, clock, result);
    }
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) {
        ns += simulated_wall_offset_ns;
    } else if (clock == CLOCK_THREAD_CPUTIME_ID || clock == CLOCK_PROCESS_CPUTIME_ID) {
        ns = 0;
    }
    result->tv_sec = ns / SECOND_NS;
    result->tv_nsec = ns % SECOND_NS;
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (result) {
        *result = now.tv_sec;
    }
    return now.tv_sec;
}

// Returns the high bytes of a linear congruential generator.
ssize_t getrandom(void *buffer, size_t size, unsigned flags) {
    (void)flags;
    for (size_t at = 0; at < size; at++) {
        simulated_entropy = simulated_entropy * 6364136223846793005ULL + 1442695040888963407ULL;
        ((unsigned char *)buffer)[at] = (unsigned char)(simulated_entropy >> 56);
    }
    return (ssize_t)size;
}

// A Python built for an old C library, as those of conda-forge and uv are, gets its entropy here.
long syscall(long number, ...) {
    static long (*real)(long, ...);
    long values[6];
    va_list arguments;
    va_start(arguments, number);
    for (int at = 0; at < 6; at++) {
        values[at] = va_arg(arguments, long);
    }
    va_end(arguments);
    if (number == SYS_getrandom) {
        return getrandom((void *)values[0], (size_t)values[1], 0);
    }
    if (real == nullptr) {
        real = dlsym(RTLD_NEXT, "syscall");
    }
    return real(number, values[0], values[1], values[2], values[3], values[4], values[5]);
}

// A killed process loses no written data, so syncs have no effect. The fault matrix tests power loss.
int fsync(int descriptor) {
    (void)descriptor;
    if (simulated_sync_fails) {
        simulated_sync_fails = 0;
        errno = EIO;
        return -1;
    }
    return 0;
}

int fdatasync(int descriptor) {
    return fsync(descriptor);
}
