/* An open file with the identity that its path must still have (toolkit/filestore/open_files.py). */

#include <fcntl.h>
#include <stdint.h>
#include <string.h>
#include <sys/stat.h>

/* Identifies a directory for as long as no name in it changes. It is all zeros if that is unknown. */
struct stamp {
    uint64_t inode, device;
    int64_t seconds, nanoseconds;
};

/* A bytearray with the result of identify, and the path. No other file gets the inode number of an open one. */
struct open_file {
    uint64_t inode;
    uint32_t major, minor;
    int64_t fd;
    struct stamp right_at;
    char path[];
};

/* Whether the path still leads to the file, and the file has at least `bytes`: a write must not extend a file that
   was truncated. If the directory's stamp is unchanged, neither is checked. */
static int has_its_name(struct open_file *file, const struct stamp *stamp, uint64_t bytes)
{
    if (stamp != NULL && !memcmp(stamp, &file->right_at, sizeof *stamp))
        return 1;
    struct statx found;
    /* Where a link leads can change outside of the directory. */
    if (statx(AT_FDCWD, file->path, stamp == NULL ? 0 : AT_SYMLINK_NOFOLLOW, STATX_INO | STATX_SIZE, &found) != 0 ||
        found.stx_ino != file->inode || found.stx_dev_major != file->major || found.stx_dev_minor != file->minor ||
        found.stx_size < bytes)
        return 0;
    if (stamp != NULL)
        file->right_at = *stamp;
    return 1;
}
