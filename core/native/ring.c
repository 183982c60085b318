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

/* Puts a read into the queue entry for this position, which the kernel does not see yet. */
static int prepare_read(struct ring *ring, unsigned position, PyObject *read)
{
    int fd;
    Py_buffer view;
    unsigned long long offset, tag;
    if (!PyArg_Parse(read, "(iw*KK)", &fd, &view, &offset, &tag))
        return 0;
    unsigned index = position & *FIELD(ring, sq_off.ring_mask);
    ring->requests[index] = (struct io_uring_sqe){.opcode = IORING_OP_READ, .fd = fd, .off = offset,
                                                  .addr = (uintptr_t)view.buf, .len = view.len, .user_data = tag};
    FIELD(ring, sq_off.array)[index] = index;
    PyBuffer_Release(&view);
    return 1;
}

/* With one system call for all reads, the kernel also notifies the disk only once. */
static PyObject *start_reads(PyObject *module, PyObject *arguments)
{
    (void)module;
    PyObject *capsule, *reads;
    if (!PyArg_ParseTuple(arguments, "OO!", &capsule, &PyTuple_Type, &reads))
        return NULL;
    struct ring *ring = PyCapsule_GetPointer(capsule, "ring");
    if (ring == NULL)
        return NULL;
    unsigned tail = *FIELD(ring, sq_off.tail), count = Py_MIN(PyTuple_Size(reads), (Py_ssize_t)ring->at.sq_entries);
    for (unsigned i = 0; i < count; i++)
        if (!prepare_read(ring, tail + i, PyTuple_GetItem(reads, i)))
            return NULL;
    __atomic_store_n(FIELD(ring, sq_off.tail), tail + count, __ATOMIC_RELEASE);
    Py_BEGIN_ALLOW_THREADS
    syscall(SYS_io_uring_enter, ring->fd, count, 0, 0, NULL, 0);
    Py_END_ALLOW_THREADS
    /* The kernel reads the queue only during that call, so the requests that it has not taken can be withdrawn. */
    unsigned head = __atomic_load_n(FIELD(ring, sq_off.head), __ATOMIC_ACQUIRE);
    *FIELD(ring, sq_off.tail) = head;
    return PyLong_FromUnsignedLong(head - tail);
}

static PyObject *reap(PyObject *module, PyObject *capsule)
{
    (void)module;
    struct ring *ring = PyCapsule_GetPointer(capsule, "ring");
    if (ring == NULL)
        return NULL;
    unsigned head = *FIELD(ring, cq_off.head), tail = __atomic_load_n(FIELD(ring, cq_off.tail), __ATOMIC_ACQUIRE);
    const struct io_uring_cqe *completions = (struct io_uring_cqe *)FIELD(ring, cq_off.cqes);
    PyObject *results = PyList_New(tail - head);
    for (unsigned i = 0; results != NULL && i < tail - head; i++) {
        const struct io_uring_cqe *done = &completions[(head + i) & *FIELD(ring, cq_off.ring_mask)];
        PyObject *result = Py_BuildValue("Ki", done->user_data, done->res);
        if (result == NULL || PyList_SetItem(results, i, result) < 0)
            Py_CLEAR(results);
    }
    if (results != NULL)
        __atomic_store_n(FIELD(ring, cq_off.head), tail, __ATOMIC_RELEASE);
    return results;
}

static PyMethodDef functions[] = {
    {"create", create, METH_VARARGS, "A ring with so many entries, and a descriptor that is readable after a completion."},
    {"start_reads", start_reads, METH_VARARGS, "How many of the (fd, buffer, offset, tag) the kernel has started, in order."},
    {"reap", reap, METH_O, "The tag and the result of each completion."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_ring", .m_methods = functions};

PyMODINIT_FUNC PyInit__ring(void)
{
    return PyModuleDef_Init(&module);
}
