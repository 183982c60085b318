/* An io_uring queue, as little of it as the event loop needs to wait for a disk without a worker thread.

   One thread uses a ring. It keeps each buffer alive until it has reaped the completion, and has no more
   requests in flight than the ring has entries; daemon/runtime/ring.py sees to both. */

#define Py_LIMITED_API 0x030b0000 /* one file serves every CPython from 3.11 on */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <errno.h>
#include <linux/io_uring.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

struct ring {
    int fd;
    struct io_uring_params at; /* the offsets of the fields in the shared memory */
    char *queues;
    struct io_uring_sqe *requests;
    size_t queues_bytes, requests_bytes;
};

#define FIELD(ring, name) ((unsigned *)((ring)->queues + (ring)->at.name))

static void free_ring(struct ring *ring)
{
    if (ring->queues != MAP_FAILED)
        munmap(ring->queues, ring->queues_bytes);
    if (ring->requests != MAP_FAILED)
        munmap(ring->requests, ring->requests_bytes);
    if (ring->fd >= 0)
        close(ring->fd);
    free(ring);
}

static void destroy(PyObject *capsule)
{
    free_ring(PyCapsule_GetPointer(capsule, "ring"));
}

static PyObject *create(PyObject *module, PyObject *arguments)
{
    (void)module;
    unsigned entries;
    if (!PyArg_ParseTuple(arguments, "I", &entries))
        return NULL;
    struct ring *ring = calloc(1, sizeof *ring);
    if (ring == NULL)
        return PyErr_NoMemory();
    ring->queues = MAP_FAILED;
    ring->requests = MAP_FAILED;
    ring->fd = syscall(SYS_io_uring_setup, entries, &ring->at);
    if (ring->fd >= 0 && !(ring->at.features & IORING_FEAT_NATIVE_WORKERS)) {
        errno = ENOSYS; /* older than Linux 5.12 */
    } else if (ring->fd >= 0) {
        ring->queues_bytes = Py_MAX(ring->at.sq_off.array + ring->at.sq_entries * sizeof(unsigned),
                                    ring->at.cq_off.cqes + ring->at.cq_entries * sizeof(struct io_uring_cqe));
        ring->requests_bytes = ring->at.sq_entries * sizeof(struct io_uring_sqe);
        ring->queues = mmap(NULL, ring->queues_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, ring->fd, IORING_OFF_SQ_RING);
        ring->requests = mmap(NULL, ring->requests_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, ring->fd, IORING_OFF_SQES);
    }
    PyObject *capsule = ring->queues == MAP_FAILED || ring->requests == MAP_FAILED ? PyErr_SetFromErrno(PyExc_OSError)
                                                                                   : PyCapsule_New(ring, "ring", destroy);
    if (capsule == NULL) {
        free_ring(ring);
        return NULL;
    }
    return Py_BuildValue("Ni", capsule, ring->fd);
}

static PyObject *start_read(PyObject *module, PyObject *arguments)
{
    (void)module;
    PyObject *capsule;
    int fd;
    Py_buffer view;
    unsigned long long offset, tag;
    if (!PyArg_ParseTuple(arguments, "Oiw*KK", &capsule, &fd, &view, &offset, &tag))
        return NULL;
    struct io_uring_sqe request = {.opcode = IORING_OP_READ, .fd = fd, .off = offset,
                                   .addr = (uintptr_t)view.buf, .len = view.len, .user_data = tag};
    PyBuffer_Release(&view);
    struct ring *ring = PyCapsule_GetPointer(capsule, "ring");
    if (ring == NULL)
        return NULL;
    unsigned tail = *FIELD(ring, sq_off.tail), index = tail & *FIELD(ring, sq_off.ring_mask);
    ring->requests[index] = request;
    FIELD(ring, sq_off.array)[index] = index;
    __atomic_store_n(FIELD(ring, sq_off.tail), tail + 1, __ATOMIC_RELEASE);
    long taken;
    Py_BEGIN_ALLOW_THREADS
    taken = syscall(SYS_io_uring_enter, ring->fd, 1, 0, 0, NULL, 0);
    Py_END_ALLOW_THREADS
    if (taken != 1) /* the kernel reads the queue only during that call, so the request can be withdrawn */
        *FIELD(ring, sq_off.tail) = tail;
    return PyBool_FromLong(taken == 1);
}

static PyObject *reap(PyObject *module, PyObject *capsule)
{
    (void)module;
    struct ring *ring = PyCapsule_GetPointer(capsule, "ring");
    if (ring == NULL)
        return NULL;
    unsigned head = *FIELD(ring, cq_off.head);
    if (head == __atomic_load_n(FIELD(ring, cq_off.tail), __ATOMIC_ACQUIRE))
        Py_RETURN_NONE;
    struct io_uring_cqe *done = (struct io_uring_cqe *)FIELD(ring, cq_off.cqes) + (head & *FIELD(ring, cq_off.ring_mask));
    PyObject *result = Py_BuildValue("Ki", done->user_data, done->res);
    if (result != NULL)
        __atomic_store_n(FIELD(ring, cq_off.head), head + 1, __ATOMIC_RELEASE);
    return result;
}

static PyMethodDef functions[] = {
    {"create", create, METH_VARARGS, "A ring with so many entries, and a descriptor that is readable after a completion."},
    {"start_read", start_read, METH_VARARGS, "Whether the kernel has started the read."},
    {"reap", reap, METH_O, "The tag and the result of the oldest completion, or None."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_ring", .m_methods = functions};

PyMODINIT_FUNC PyInit__ring(void)
{
    return PyModuleDef_Init(&module);
}
