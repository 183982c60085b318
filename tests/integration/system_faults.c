/* Makes system calls of a process fail, told by a page that a test writes to (system_faults.py).
 *
 * Only calls that concern files below SHEEPDOG_FAULT_PATH count, and what is sent over sockets. The page holds numbers of eight bytes: which calls (a mask), how many of them pass before the first failure, how many
 * fail, with what; behind them what was seen: calls that counted, failures.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

enum { OPEN = 1, PWRITE = 2, FDATASYNC = 4, FSYNC = 8, RENAME = 16, MMAP = 32, FTRUNCATE = 64, FALLOCATE = 128,
       SEND = 256, WRITE = 512, UNLINK = 1024, READ = 2048, MKDIR = 4096, FLUSH = 8192 };
enum { SHORT = -1, HANG = -2, SLOW = -3 };
enum { SLOW_S = 2 };

struct page { int64_t calls, after, times, error, seen, failed; };
static volatile struct page *page;
static const char *below;
static size_t below_length;

__attribute__((constructor)) static void begin(void)
{
    const char *path = getenv("SHEEPDOG_FAULT_PAGE");
    below = getenv("SHEEPDOG_FAULT_PATH");
    if (!path || !below)
        return;
    below_length = strlen(below);
    int fd = open(path, O_RDWR | O_CLOEXEC);
    if (fd < 0)
        return;
    void *found = mmap(NULL, sizeof(struct page), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    if (found != MAP_FAILED)
        page = found;
}

static int concerns_path(const char *path)
{
    char whole[PATH_MAX];
    if (path && path[0] != '/' && getcwd(whole, sizeof whole / 2)) {
        strcat(whole, "/");
        strncat(whole, path, sizeof whole / 2 - 2);
        path = whole;
    }
    return path && strncmp(path, below, below_length) == 0;
}

static int concerns(int fd)
{
    char link[64], path[PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    if (length < 0)
        return 0;
    path[length] = 0;
    return path[0] == '/' && concerns_path(path); /* no socket, no eventfd */
}

static int is_socket(int fd)
{
    struct stat status;
    return fstat(fd, &status) == 0 && S_ISSOCK(status.st_mode);
}

static int is_flush(int call, int fd)
{
    return call & (FSYNC | FDATASYNC) || (call & (WRITE | PWRITE) && fcntl(fd, F_GETFL) & O_DSYNC);
}

/* What becomes of this call: 0, an error number, or SHORT. */
static int fate(int call, int fd, const char *path)
{
    if (page && page->calls & FLUSH && is_flush(call, fd))
        call = FLUSH;
    if (!page || !(page->calls & call))
        return 0;
    if (call == SEND ? !is_socket(fd) : !(path ? concerns_path(path) : concerns(fd)))
        return 0;
    int64_t number = __sync_add_and_fetch(&page->seen, 1);
    if (number <= page->after || number > page->after + page->times)
        return 0;
    __sync_add_and_fetch(&page->failed, 1);
    if (page->error == SLOW) {
        sleep(SLOW_S);
        return 0;
    }
    if (page->error == HANG) {
        while (page->error == HANG && page->calls & call)
            usleep(10000);
        return 0;
    }
    return (int)page->error;
}

#define REAL(name) static __typeof__(name) *real; if (!real) real = (__typeof__(name) *)dlsym(RTLD_NEXT, #name)
#define FAIL(call, fd, path) do { int code_ = fate(call, fd, path); \
    if (code_ > 0) { errno = code_; return -1; } } while (0)
/* Half of what was to be written, but something. */
#define SOME(call, fd, size) do { int code_ = fate(call, fd, NULL); \
    if (code_ > 0) { errno = code_; return -1; } \
    if (code_ == SHORT && (size) > 1) size = (size) / 2; } while (0)

#define OPENER(name, ...) \
    mode_t mode = 0; \
    if (flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE) { va_list rest; va_start(rest, flags); mode = va_arg(rest, mode_t); va_end(rest); } \
    REAL(name); \
    FAIL(OPEN, -1, path); \
    return real(__VA_ARGS__, mode)

int open(const char *path, int flags, ...) { OPENER(open, path, flags); }
int open64(const char *path, int flags, ...) { OPENER(open64, path, flags); }
int openat(int at, const char *path, int flags, ...) { OPENER(openat, at, path, flags); }
int openat64(int at, const char *path, int flags, ...) { OPENER(openat64, at, path, flags); }

ssize_t write(int fd, const void *data, size_t size)
{ REAL(write); SOME(WRITE, fd, size); SOME(SEND, fd, size); return real(fd, data, size); }
ssize_t writev(int fd, const struct iovec *parts, int count) { REAL(writev); FAIL(SEND, fd, NULL); return real(fd, parts, count); }
ssize_t pwrite(int fd, const void *data, size_t size, off_t at)
{ REAL(pwrite); SOME(PWRITE, fd, size); return real(fd, data, size, at); }
ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at)
{ REAL(pwrite64); SOME(PWRITE, fd, size); return real(fd, data, size, at); }

static int fewer(int fd, const struct iovec **parts, int count, struct iovec *one)
{
    int code = fate(PWRITE, fd, NULL);
    if (code == SHORT) {
        *one = **parts;
        one->iov_len = one->iov_len > 1 ? one->iov_len / 2 : one->iov_len;
        *parts = one;
        return 1;
    }
    if (code > 0) {
        errno = code;
        return -1;
    }
    return count;
}
#define VECTOR(name, ...) \
    REAL(name); struct iovec one; \
    if ((count = fewer(fd, &parts, count, &one)) < 0) return -1; \
    return real(fd, parts, count, __VA_ARGS__)
ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t at) { VECTOR(pwritev, at); }
ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t at) { VECTOR(pwritev64, at); }
ssize_t pwritev2(int fd, const struct iovec *parts, int count, off_t at, int flags) { VECTOR(pwritev2, at, flags); }
ssize_t pwritev64v2(int fd, const struct iovec *parts, int count, off64_t at, int flags)
{ VECTOR(pwritev64v2, at, flags); }

ssize_t preadv64v2(int fd, const struct iovec *parts, int count, off64_t at, int flags)
{ REAL(preadv64v2); FAIL(READ, fd, NULL); return real(fd, parts, count, at, flags); }
ssize_t preadv64(int fd, const struct iovec *parts, int count, off64_t at)
{ REAL(preadv64); FAIL(READ, fd, NULL); return real(fd, parts, count, at); }

int fdatasync(int fd) { REAL(fdatasync); FAIL(FDATASYNC, fd, NULL); return real(fd); }
int fsync(int fd) { REAL(fsync); FAIL(FSYNC, fd, NULL); return real(fd); }
int rename(const char *old, const char *new) { REAL(rename); FAIL(RENAME, -1, new); return real(old, new); }
int renameat2(int from, const char *old, int to, const char *new, unsigned flags)
{ REAL(renameat2); FAIL(RENAME, -1, new); return real(from, old, to, new, flags); }
int link(const char *old, const char *new) { REAL(link); FAIL(RENAME, -1, new); return real(old, new); }
int unlink(const char *path) { REAL(unlink); FAIL(UNLINK, -1, path); return real(path); }
int mkdir(const char *path, mode_t mode) { REAL(mkdir); FAIL(MKDIR, -1, path); return real(path, mode); }
int ftruncate(int fd, off_t size) { REAL(ftruncate); FAIL(FTRUNCATE, fd, NULL); return real(fd, size); }
int ftruncate64(int fd, off64_t size) { REAL(ftruncate64); FAIL(FTRUNCATE, fd, NULL); return real(fd, size); }
int fallocate(int fd, int mode, off_t at, off_t size)
{ REAL(fallocate); FAIL(FALLOCATE, fd, NULL); return real(fd, mode, at, size); }
int fallocate64(int fd, int mode, off64_t at, off64_t size)
{ REAL(fallocate64); FAIL(FALLOCATE, fd, NULL); return real(fd, mode, at, size); }
int posix_fallocate(int fd, off_t at, off_t size) /* returns the error */
{ REAL(posix_fallocate); int code = fate(FALLOCATE, fd, NULL); return code > 0 ? code : real(fd, at, size); }
int posix_fallocate64(int fd, off64_t at, off64_t size)
{ REAL(posix_fallocate64); int code = fate(FALLOCATE, fd, NULL); return code > 0 ? code : real(fd, at, size); }

void *mmap(void *where, size_t size, int protection, int flags, int fd, off_t at)
{
    REAL(mmap);
    int code = fd < 0 ? 0 : fate(MMAP, fd, NULL);
    if (code > 0) { errno = code; return MAP_FAILED; }
    return real(where, size, protection, flags, fd, at);
}
void *mmap64(void *where, size_t size, int protection, int flags, int fd, off64_t at)
{
    REAL(mmap64);
    int code = fd < 0 ? 0 : fate(MMAP, fd, NULL);
    if (code > 0) { errno = code; return MAP_FAILED; }
    return real(where, size, protection, flags, fd, at);
}

/* Only data of streams is cut short, where what was sent is said. */
ssize_t sendmsg(int fd, const struct msghdr *message, int flags)
{
    REAL(sendmsg);
    int code = fate(SEND, fd, NULL);
    if (code > 0) { errno = code; return -1; }
    if (code == SHORT && message->msg_iovlen && message->msg_iov[0].iov_len > 1) {
        struct iovec one = { message->msg_iov[0].iov_base, message->msg_iov[0].iov_len / 2 };
        struct msghdr part = *message;
        part.msg_iov = &one;
        part.msg_iovlen = 1;
        return real(fd, &part, flags);
    }
    return real(fd, message, flags);
}
