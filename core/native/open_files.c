/* Transfers through a file that stays open, each after a look whether its name still leads to it.

   os.stat cannot take that look: making its result costs what opening does, and it asks for the file's times, after
   which Linux logs the inode with the next write. statx is asked for the number alone.

   A transfer says only whether it was complete. Who hears "no" repeats it in the ordinary way, and learns why. */

#define Py_LIMITED_API 0x030b0000 /* one file serves every CPython from 3.11 on */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <fcntl.h>
#include <linux/magic.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <sys/vfs.h>
#include <unistd.h>

/* A ticket is bytes: this, and the path behind it. While the file is open no other one gets its number. */
struct ticket {
    uint64_t inode;
    uint32_t major, minor;
    int64_t fd;
};

static int leads_to(const char *path, const struct ticket *file)
{
    struct statx found;
    return statx(AT_FDCWD, path, 0, STATX_INO, &found) == 0 && found.stx_ino == file->inode &&
           found.stx_dev_major == file->major && found.stx_dev_minor == file->minor;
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
    struct ticket file = {found.stx_ino, found.stx_dev_major, found.stx_dev_minor, fd};
    return PyBytes_FromStringAndSize((const char *)&file, sizeof file);
}

static PyObject *transfer(PyObject *const *arguments, Py_ssize_t count, int reads)
{
    struct ticket file;
    char *bytes;
    Py_ssize_t length;
    if (count != 3 || PyBytes_AsStringAndSize(arguments[0], &bytes, &length) < 0 || length <= (Py_ssize_t)sizeof file) {
        PyErr_SetString(PyExc_TypeError, "a ticket, a buffer and an offset are needed");
        return NULL;
    }
    memcpy(&file, bytes, sizeof file);
    long long offset = PyLong_AsLongLong(arguments[2]);
    if (offset == -1 && PyErr_Occurred())
        return NULL;
    Py_buffer view;
    if (PyObject_GetBuffer(arguments[1], &view, reads ? PyBUF_WRITABLE : PyBUF_SIMPLE) < 0)
        return NULL;
    struct iovec part = {view.buf, (size_t)view.len};
    ssize_t moved = -1;
    Py_BEGIN_ALLOW_THREADS
    if (leads_to(bytes + sizeof file, &file))
        moved = reads ? preadv2(file.fd, &part, 1, offset, RWF_NOWAIT) : pwrite(file.fd, view.buf, view.len, offset);
    Py_END_ALLOW_THREADS
    PyBuffer_Release(&view);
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

static PyMethodDef functions[] = {
    {"identify", identify, METH_O, "What a ticket for the open file begins with; None where there can be none."},
    {"read_cached", (PyCFunction)(void (*)(void))read_cached, METH_FASTCALL, "Whether the page cache filled the buffer."},
    {"write_cached", (PyCFunction)(void (*)(void))write_cached, METH_FASTCALL, "Whether all was written."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_open_files", .m_methods = functions};

PyMODINIT_FUNC PyInit__open_files(void)
{
    return PyModuleDef_Init(&module);
}
