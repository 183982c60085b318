/* Reads and writes files that stay open. Each transfer first checks that the file's path still leads to it.

   os.stat is too expensive for that check: building its result costs as much as opening the file, and it asks for the
   file's times, after which Linux logs the inode with the next write. This code asks statx only for the inode number
   and the size.

   Writes that were requested together share one check through a path cache: if the directory is the same one, and no
   name in it has changed since a path was last found valid, that path is still valid.

   A transfer reports only whether it was complete. If it was not, the caller repeats it in the ordinary way, which
   gives the error. A read also reports when the bytes are merely not cached. */

#define Py_LIMITED_API 0x030b0000 /* one file serves every CPython from 3.11 on */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/magic.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <sys/vfs.h>
#include <time.h>
#include <unistd.h>

#include "open_file.h"

#define UNCHANGED_S 2 /* times are coarse: a directory that changed so recently may change again without showing it */

/* A bytearray that is all zeros at first. It caches the stamp of the directory of the first file that uses it. */
struct path_cache {
    struct stamp stamp;
    size_t length;
    char directory[];
};

static void fill_cache(struct path_cache *cache, const char *path, size_t length)
{
    struct statx found;
    const unsigned wanted = STATX_INO | STATX_CTIME;
    time_t now = time(NULL);
    memcpy(cache->directory, path, cache->length = length);
    /* File systems without a device of their own may have their times from elsewhere. */
    if (statx(AT_FDCWD, cache->directory, 0, wanted, &found) == 0 && (found.stx_mask & wanted) == wanted &&
        found.stx_dev_major != 0 && found.stx_ctime.tv_sec + UNCHANGED_S < now)
        cache->stamp = (struct stamp){found.stx_ino, (uint64_t)found.stx_dev_major << 32 | found.stx_dev_minor,
                                     found.stx_ctime.tv_sec, found.stx_ctime.tv_nsec};
}

/* Returns the stamp of the file's directory, or NULL if the cache does not have it. */
static const struct stamp *stamp_of(const char *path, struct path_cache *cache, size_t cache_bytes)
{
    const char *name = cache == NULL ? NULL : strrchr(path, '/');
    if (name == NULL)
        return NULL;
    size_t length = name + 1 - path;
    if (sizeof *cache + length >= cache_bytes)
        return NULL;
    if (cache->length == 0)
        fill_cache(cache, path, length);
    int is_cached = cache->stamp.inode && cache->length == length && !memcmp(cache->directory, path, length);
    return is_cached ? &cache->stamp : NULL;
}

static PyObject *identify(PyObject *module, PyObject *descriptor)
{
    (void)module;
    int failed, fd = PyObject_AsFileDescriptor(descriptor);
    if (fd < 0)
        return NULL;
    struct statx found;
    struct statfs system;
    Py_BEGIN_ALLOW_THREADS
    failed = statx(fd, "", AT_EMPTY_PATH, STATX_INO, &found);
    /* NFS may tell a write that earlier ones were lost, and then not the flush by the same descriptor. */
    if (!failed && found.stx_dev_major == 0)
        failed = fstatfs(fd, &system) || system.f_type == NFS_SUPER_MAGIC;
    Py_END_ALLOW_THREADS
    if (failed || !(found.stx_mask & STATX_INO))
        Py_RETURN_NONE;
    struct open_file file = {found.stx_ino, found.stx_dev_major, found.stx_dev_minor, fd, {0}};
    return PyBytes_FromStringAndSize((const char *)&file, sizeof file);
}

static PyObject *transfer(PyObject *const *arguments, Py_ssize_t count, int reads)
{
    PyObject *shared = count == 4 && arguments[3] != Py_None ? arguments[3] : NULL;
    if (count < 3 || count > 4 || (shared != NULL && !PyByteArray_Check(shared)) || !PyByteArray_Check(arguments[0]) ||
        PyByteArray_Size(arguments[0]) <= (Py_ssize_t)sizeof(struct open_file)) {
        PyErr_SetString(PyExc_TypeError, "an open file, a buffer and an offset are needed, and a path cache may follow");
        return NULL;
    }
    /* Neither ever changes its size. */
    struct open_file *file = (struct open_file *)PyByteArray_AsString(arguments[0]);
    struct path_cache *cache = shared == NULL ? NULL : (struct path_cache *)PyByteArray_AsString(shared);
    size_t cache_bytes = shared == NULL ? 0 : PyByteArray_Size(shared);
    long long offset = PyLong_AsLongLong(arguments[2]);
    if (offset == -1 && PyErr_Occurred())
        return NULL;
    Py_buffer view;
    if (PyObject_GetBuffer(arguments[1], &view, reads ? PyBUF_WRITABLE : PyBUF_SIMPLE) < 0)
        return NULL;
    struct iovec part = {view.buf, (size_t)view.len};
    ssize_t moved = -1;
    int uncached = 0;
    Py_BEGIN_ALLOW_THREADS
    if (has_its_name(file, stamp_of(file->path, cache, cache_bytes), reads ? 0 : offset + view.len)) {
        moved = reads ? preadv2(file->fd, &part, 1, offset, RWF_NOWAIT) : pwrite(file->fd, view.buf, view.len, offset);
        uncached = reads && moved < 0 && errno == EAGAIN;
    }
    Py_END_ALLOW_THREADS
    PyBuffer_Release(&view);
    if (uncached)
        Py_RETURN_NONE;
    return PyBool_FromLong(moved == (ssize_t)part.iov_len);
}

static PyObject *read_cached(PyObject *module, PyObject *const *arguments, Py_ssize_t count)
{
    (void)module;
    return transfer(arguments, count, 1);
}

static PyObject *write_cached(PyObject *module, PyObject *const *arguments, Py_ssize_t count)
{
    (void)module;
    return transfer(arguments, count, 0);
}

struct part {
    struct open_file *file;
    long long offset;
    Py_ssize_t begin, end; /* in the buffer */
};

static int read_part(const struct part *part, char *buffer, int flags)
{
    struct iovec target = {buffer + part->begin, (size_t)(part->end - part->begin)};
    return preadv2(part->file->fd, &target, 1, part->offset, flags) == (ssize_t)target.iov_len;
}

/* All parts in order, so that a later one may cover an earlier one. */
static int read_in_order(const struct part *parts, Py_ssize_t count, char *buffer)
{
    int complete = 1;
    for (Py_ssize_t i = 0; i < count; i++) {
        if (!has_its_name(parts[i].file, NULL, 0))
            return 0;
        if (complete && read_part(&parts[i], buffer, RWF_NOWAIT))
            continue;
        /* The disk works on all missing parts at once. Unlike a read, this fetches no more than the part. */
        complete = 0;
        if (i)
            posix_fadvise(parts[i].file->fd, parts[i].offset, parts[i].end - parts[i].begin, POSIX_FADV_WILLNEED);
    }
    for (Py_ssize_t i = 0; i < count && !complete; i++)
        if (!read_part(&parts[i], buffer, 0))
            return 0;
    return 1;
}

static PyObject *read_parts(PyObject *module, PyObject *arguments)
{
    (void)module;
    PyObject *given, *result = NULL;
    Py_buffer view;
    int complete;
    /* A tuple of tuples keeps its files open while other threads run. */
    if (!PyArg_ParseTuple(arguments, "O!w*", &PyTuple_Type, &given, &view))
        return NULL;
    Py_ssize_t count = PyTuple_Size(given);
    struct part *parts = PyMem_Calloc(count + 1, sizeof *parts);
    if (parts == NULL) {
        PyErr_NoMemory();
        goto done;
    }
    for (Py_ssize_t i = 0; i < count; i++) {
        struct part *part = &parts[i];
        PyObject *file;
        if (!PyArg_ParseTuple(PyTuple_GetItem(given, i), "YLnn", &file, &part->offset, &part->begin, &part->end))
            goto done;
        if (PyByteArray_Size(file) <= (Py_ssize_t)sizeof(struct open_file) || part->begin < 0 ||
            part->begin > part->end || part->end > view.len) {
            PyErr_SetString(PyExc_ValueError, "each part needs an open file, and must lie inside the buffer");
            goto done;
        }
        part->file = (struct open_file *)PyByteArray_AsString(file);
    }
    Py_BEGIN_ALLOW_THREADS
    complete = read_in_order(parts, count, view.buf);
    Py_END_ALLOW_THREADS
    result = PyBool_FromLong(complete);
done:
    PyMem_Free(parts);
    PyBuffer_Release(&view);
    return result;
}

/* Coming back to the interpreter after each piece, and waiting there for other threads, is a tenth of a large write. */
static PyObject *write_pieces(PyObject *module, PyObject *arguments)
{
    (void)module;
    int fd;
    Py_buffer view;
    long long offset;
    Py_ssize_t piece, done = 0;
    if (!PyArg_ParseTuple(arguments, "iy*Ln", &fd, &view, &offset, &piece))
        return NULL;
    Py_BEGIN_ALLOW_THREADS
    while (done < view.len) {
        ssize_t moved = pwrite(fd, (char *)view.buf + done, Py_MIN(piece, view.len - done), offset + done);
        if (moved <= 0)
            break;
        done += moved;
    }
    Py_END_ALLOW_THREADS
    PyBuffer_Release(&view);
    return PyLong_FromSsize_t(done);
}

struct written {
    struct open_file *file;
    long long offset;
    Py_buffer view;
};

/* Returns how many of the parts are written completely. With `fetches`, the disk first reads all their pages at once,
   because a write to a part of a page that is not cached waits for that page. */
static Py_ssize_t write_in_order(const struct written *parts, Py_ssize_t count, int fetches)
{
    for (Py_ssize_t i = 0; fetches && i < count; i++)
        if (!i || parts[i].file != parts[i - 1].file || parts[i].offset >> 12 != parts[i - 1].offset >> 12)
            posix_fadvise(parts[i].file->fd, parts[i].offset, parts[i].view.len, POSIX_FADV_WILLNEED);
    for (Py_ssize_t i = 0; i < count; i++) {
        const struct written *part = &parts[i];
        /* A part below the one before, in the same file, needs no check of its own. */
        int checked = i && part->file == part[-1].file &&
                      part->offset + part->view.len <= part[-1].offset + part[-1].view.len;
        if (!checked && !has_its_name(part->file, NULL, part->offset + part->view.len))
            return i;
        if (pwrite(part->file->fd, part->view.buf, part->view.len, part->offset) != part->view.len)
            return i;
    }
    return count;
}

static PyObject *write_parts(PyObject *module, PyObject *arguments)
{
    (void)module;
    PyObject *given, *result = NULL;
    int fetches;
    if (!PyArg_ParseTuple(arguments, "O!p", &PyTuple_Type, &given, &fetches))
        return NULL;
    Py_ssize_t count = PyTuple_Size(given), parsed = 0, done;
    struct written *parts = PyMem_Calloc(count + 1, sizeof *parts);
    if (parts == NULL)
        return PyErr_NoMemory();
    while (parsed < count) {
        struct written *part = &parts[parsed];
        PyObject *file;
        if (!PyArg_ParseTuple(PyTuple_GetItem(given, parsed), "YLy*", &file, &part->offset, &part->view))
            goto done;
        parsed++;
        if (PyByteArray_Size(file) <= (Py_ssize_t)sizeof(struct open_file) || part->offset < 0 ||
            part->offset > LLONG_MAX - part->view.len) {
            PyErr_SetString(PyExc_ValueError, "each part needs an open file, and must lie inside a file");
            goto done;
        }
        part->file = (struct open_file *)PyByteArray_AsString(file);
    }
    Py_BEGIN_ALLOW_THREADS
    done = write_in_order(parts, count, fetches);
    Py_END_ALLOW_THREADS
    result = PyLong_FromSsize_t(done);
done:
    while (parsed)
        PyBuffer_Release(&parts[--parsed].view);
    PyMem_Free(parts);
    return result;
}

static PyMethodDef functions[] = {
    {"identify", identify, METH_O, "The identity of the open file; None if transfers cannot be made with it."},
    {"read_cached", (PyCFunction)(void (*)(void))read_cached, METH_FASTCALL, "Whether the page cache filled the buffer; None: the disk has to."},
    {"write_cached", (PyCFunction)(void (*)(void))write_cached, METH_FASTCALL, "Whether all was written."},
    {"read_parts", read_parts, METH_VARARGS, "Whether each (file, offset, begin, end) has filled that range of the buffer."},
    {"write_parts", write_parts, METH_VARARGS, "How many of the (file, offset, data) were written, in order."},
    {"write_pieces", write_pieces, METH_VARARGS, "How much was written, in calls for a piece each."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_open_files", .m_methods = functions};

PyMODINIT_FUNC PyInit__open_files(void)
{
    return PyModuleDef_Init(&module);
}
