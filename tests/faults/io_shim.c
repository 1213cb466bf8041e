/* A preloaded library that delays file I/O, or makes it report success without doing its work.
 *
 * IO_SHIM_FAULT selects the fault, and IO_SHIM_PATH is an fnmatch pattern for the files that it
 * applies to. See io_shim.py.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fnmatch.h>
#include <limits.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

/* The journal's record header ends with the number of log bytes, at this offset. */
#define JOURNAL_LENGTH_AT 24
#define PAGE_BYTES 4096
#define SLOW_SYNC_US 200000
/* A prime, so that the skipped writes do not hit the same offsets of every file. */
#define SKIPPED_WRITE_INTERVAL 17

static bool has_fault(int fd, const char *fault) {
    const char *selected = getenv("IO_SHIM_FAULT"), *pattern = getenv("IO_SHIM_PATH");
    if (selected == NULL || pattern == NULL || strcmp(selected, fault) != 0) return false;
    char link[64], path[PATH_MAX];
    int saved_errno = errno;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    errno = saved_errno;
    if (length < 0) return false;
    path[length] = '\0';
    return fnmatch(pattern, path, 0) == 0;
}

static int sync_file(long call, int fd) {
    if (has_fault(fd, "skip-sync")) return 0;
    if (has_fault(fd, "slow-sync")) usleep(SLOW_SYNC_US);
    int result = syscall(call, fd);
    return result < 0 && has_fault(fd, "ignore-sync-error") ? 0 : result;
}

int fsync(int fd) { return sync_file(SYS_fsync, fd); }

int fdatasync(int fd) { return sync_file(SYS_fdatasync, fd); }

static bool is_end_marker(const struct iovec *part, off_t offset) {
    static const char zero[4];
    return offset > 0 && part->iov_len == PAGE_BYTES &&
           memcmp((const char *)part->iov_base + JOURNAL_LENGTH_AT, zero, sizeof zero) == 0;
}

static bool is_skipped(int fd, const struct iovec *parts, off_t offset) {
    static unsigned count;
    if (has_fault(fd, "skip-end-marker")) return is_end_marker(parts, offset);
    /* Offset 0 holds a file header, whose loss would only prevent startup. */
    return has_fault(fd, "skip-some-writes") && offset > 0 && !is_end_marker(parts, offset) &&
           __atomic_add_fetch(&count, 1, __ATOMIC_RELAXED) % SKIPPED_WRITE_INTERVAL == 0;
}

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t offset) {
    ssize_t total = 0;
    for (int at = 0; at < count; at++) total += parts[at].iov_len;
    if (count > 0 && is_skipped(fd, parts, offset)) return total;
    return syscall(SYS_pwritev, fd, parts, count, offset, 0);
}

ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t offset) {
    return pwritev(fd, parts, count, offset);
}

ssize_t pwrite(int fd, const void *data, size_t length, off_t offset) {
    struct iovec part = {(void *)data, length};
    return pwritev(fd, &part, 1, offset);
}

ssize_t pwrite64(int fd, const void *data, size_t length, off64_t offset) {
    return pwrite(fd, data, length, offset);
}
