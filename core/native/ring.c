/* An io_uring queue, as little of it as the event loop needs to wait for a disk without a worker thread.

   The loop only queues reads and reaps their completions. A second thread stays in `submit`, and makes the calls that
   may wait. The loop keeps each buffer and file alive until it has reaped the completion, and has no more requests in
   flight than the ring has entries; daemon/data/runtime/ring.py sees to both. */

#define Py_LIMITED_API 0x030b0000 /* one file serves every CPython from 3.11 on */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <errno.h>
#include <linux/io_uring.h>
#include <sched.h>
#include <semaphore.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "open_file.h"

struct ring {
    int fd;
    struct io_uring_params at; /* the offsets of the fields in the shared memory */
    char *queues;
    struct io_uring_sqe *requests;
    size_t queues_bytes, requests_bytes;
    sem_t wake;
    unsigned queued; /* the position behind the last read; `submit` moves the kernel's tail there */
    int stopped;
    int submitter, core; /* the id of that thread once it runs, and the core that it is bound to */
    struct open_file *checked[]; /* for each entry, the file whose name is checked before the read, or NULL */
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
    struct ring *ring = calloc(1, sizeof *ring + 2 * sizeof *ring->checked * entries); /* the kernel rounds them up */
    if (ring == NULL)
        return PyErr_NoMemory();
    sem_init(&ring->wake, 0, 0);
    ring->core = -1;
    ring->queues = MAP_FAILED;
    ring->requests = MAP_FAILED;
    ring->fd = syscall(SYS_io_uring_setup, entries, &ring->at);
    if (ring->fd >= 0 && !(ring->at.features & IORING_FEAT_NATIVE_WORKERS)) {
        errno = ENOSYS; /* older than Linux 5.12 */
    } else if (ring->fd >= 0 && syscall(SYS_io_uring_enter, ring->fd, 0, 0, 0, NULL, 0) == 0) {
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
    PyObject *file;
    if (!PyArg_Parse(read, "(iw*KKO)", &fd, &view, &offset, &tag, &file))
        return 0;
    unsigned index = position & *FIELD(ring, sq_off.ring_mask);
    int is_open_file = PyByteArray_Check(file) && PyByteArray_Size(file) > (Py_ssize_t)sizeof(struct open_file);
    ring->checked[index] = is_open_file ? (struct open_file *)PyByteArray_AsString(file) : NULL;
    ring->requests[index] = (struct io_uring_sqe){.opcode = IORING_OP_READ, .fd = fd, .off = offset,
                                                  .addr = (uintptr_t)view.buf, .len = view.len, .user_data = tag};
    FIELD(ring, sq_off.array)[index] = index;
    PyBuffer_Release(&view);
    return 1;
}

/* Binds the submitting thread to the caller's core. To wake another core, and be woken by it, adds half to the CPU time
   of a single small read in a virtual machine. */
static void share_core(struct ring *ring)
{
    int core = sched_getcpu(), submitter = __atomic_load_n(&ring->submitter, __ATOMIC_RELAXED);
    if (core != ring->core && submitter) {
        cpu_set_t cores;
        CPU_ZERO(&cores);
        CPU_SET(core, &cores);
        ring->core = core;
        sched_setaffinity(submitter, sizeof cores, &cores);
    }
}

/* The submitting thread has finished with each request that the kernel has taken. The kernel's counters imply that, but
   only this load orders the two threads in the memory model of C. */
static void follow_submitter(struct ring *ring)
{
    (void)__atomic_load_n(FIELD(ring, sq_off.tail), __ATOMIC_ACQUIRE);
}

static PyObject *start_reads(PyObject *module, PyObject *arguments)
{
    (void)module;
    PyObject *capsule, *reads;
    if (!PyArg_ParseTuple(arguments, "OO!", &capsule, &PyTuple_Type, &reads))
        return NULL;
    struct ring *ring = PyCapsule_GetPointer(capsule, "ring");
    if (ring == NULL)
        return NULL;
    unsigned room = ring->at.sq_entries - (ring->queued - __atomic_load_n(FIELD(ring, sq_off.head), __ATOMIC_ACQUIRE));
    unsigned count = Py_MIN(PyTuple_Size(reads), (Py_ssize_t)room);
    follow_submitter(ring);
    for (unsigned i = 0; i < count; i++)
        if (!prepare_read(ring, ring->queued + i, PyTuple_GetItem(reads, i)))
            return NULL;
    __atomic_store_n(&ring->queued, ring->queued + count, __ATOMIC_RELEASE);
    share_core(ring);
    sem_post(&ring->wake);
    return PyLong_FromUnsignedLong(count);
}

/* With one system call for all queued reads, the kernel also notifies the disk only once. */
static void submit_queued(struct ring *ring)
{
    unsigned tail = *FIELD(ring, sq_off.tail), queued = __atomic_load_n(&ring->queued, __ATOMIC_ACQUIRE), left;
    for (struct open_file *named = NULL; tail != queued; tail++) {
        unsigned index = tail & *FIELD(ring, sq_off.ring_mask);
        struct open_file *file = ring->checked[index];
        if (file != NULL && file != named && has_its_name(file, NULL, 0))
            named = file;
        if (file != NULL && file != named)
            ring->requests[index].fd = -1;
    }
    __atomic_store_n(FIELD(ring, sq_off.tail), tail, __ATOMIC_RELEASE);
    while ((left = tail - __atomic_load_n(FIELD(ring, sq_off.head), __ATOMIC_ACQUIRE)))
        if (syscall(SYS_io_uring_enter, ring->fd, left, 0, 0, NULL, 0) <= 0)
            usleep(1000); /* the kernel lacks memory */
}

static PyObject *submit(PyObject *module, PyObject *capsule)
{
    (void)module;
    struct ring *ring = PyCapsule_GetPointer(capsule, "ring");
    if (ring == NULL)
        return NULL;
    __atomic_store_n(&ring->submitter, syscall(SYS_gettid), __ATOMIC_RELAXED);
    Py_BEGIN_ALLOW_THREADS
    while (!__atomic_load_n(&ring->stopped, __ATOMIC_ACQUIRE))
        if (sem_wait(&ring->wake) == 0)
            submit_queued(ring);
    Py_END_ALLOW_THREADS
    Py_RETURN_NONE;
}

static PyObject *stop(PyObject *module, PyObject *capsule)
{
    (void)module;
    struct ring *ring = PyCapsule_GetPointer(capsule, "ring");
    if (ring == NULL)
        return NULL;
    __atomic_store_n(&ring->stopped, 1, __ATOMIC_RELEASE);
    sem_post(&ring->wake);
    Py_RETURN_NONE;
}

static PyObject *reap(PyObject *module, PyObject *capsule)
{
    (void)module;
    struct ring *ring = PyCapsule_GetPointer(capsule, "ring");
    if (ring == NULL)
        return NULL;
    unsigned head = *FIELD(ring, cq_off.head), tail = __atomic_load_n(FIELD(ring, cq_off.tail), __ATOMIC_ACQUIRE);
    follow_submitter(ring); /* the caller releases the open files next */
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
    {"start_reads", start_reads, METH_VARARGS, "How many of the (fd, buffer, offset, tag, file to check) are queued."},
    {"submit", submit, METH_O, "Passes the queued reads to the kernel, until the ring is stopped."},
    {"stop", stop, METH_O, "Lets submit return."},
    {"reap", reap, METH_O, "The tag and the result of each completion."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_ring", .m_methods = functions};

PyMODINIT_FUNC PyInit__ring(void)
{
    return PyModuleDef_Init(&module);
}
