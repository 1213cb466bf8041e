from libc.time cimport time_t

cdef extern from *:
    """
    #include <time.h>
    /* Must match time.monotonic_ns(), which does not advance while the system sleeps. */
    #ifdef __APPLE__
    #define SPRAWL_MONOTONIC CLOCK_UPTIME_RAW
    #else
    #define SPRAWL_MONOTONIC CLOCK_MONOTONIC
    #endif
    """

cdef extern from "time.h" nogil:
    cdef struct timespec:
        time_t tv_sec
        long tv_nsec
    int clock_gettime(int clock, timespec* now)
    enum:
        CLOCK_MONOTONIC "SPRAWL_MONOTONIC"
        CLOCK_REALTIME

cdef enum:
    SECOND_NS = 1_000_000_000


cdef inline long long read_clock(int which) noexcept nogil:
    cdef timespec now
    clock_gettime(which, &now)
    return <long long>now.tv_sec * 1_000_000_000 + now.tv_nsec


cdef class NodeTime:
    cdef long long since_ns
    cdef long long then_ns
    cdef long long behind_ns
    cdef long long part

    cdef long long now(self) noexcept
    cdef long long value(self, long long monotonic_ns) noexcept


cdef class Histogram:
    cdef unsigned long long counts[40]
    cdef unsigned long long total

    cdef void add(self, long long elapsed_ns) noexcept
