/* Converts between stripes and shards. Shard 0 has unit 0 of every stripe, shard 1 has unit 1, and so on.
   Also the fingerprints of the blocks of a shard (daemon/repair/recovery/transfer/fingerprints.py). */

#define Py_LIMITED_API 0x030b0000 /* one file serves every CPython from 3.11 on */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

#define RUN_BYTES 128          /* go to one row at a time: the processor follows only a few rows that grow in turn */
#define MANY_BYTES (256 << 10) /* from here on other threads may run meanwhile */

struct shape {
    Py_ssize_t stripes, shards, distance;
};

static inline __attribute__((always_inline)) void gather_as(char *target, const char *source, struct shape shape,
                                                            Py_ssize_t width)
{
    Py_ssize_t run = Py_MAX(RUN_BYTES / width, 1);
    for (Py_ssize_t first = 0; first < shape.stripes; first += run)
        for (Py_ssize_t shard = 0; shard < shape.shards; shard++)
            for (Py_ssize_t stripe = first; stripe < Py_MIN(first + run, shape.stripes); stripe++)
                memcpy(target + shard * shape.distance + stripe * width,
                       source + (stripe * shape.shards + shard) * width, width);
}

/* A copy whose length the compiler knows is a few moves. These are the widths in stripes of 512 bytes. */
static void gather_any(char *target, const char *source, struct shape shape, Py_ssize_t width)
{
    if (width == 32)
        gather_as(target, source, shape, 32);
    else if (width == 64)
        gather_as(target, source, shape, 64);
    else if (width == 128)
        gather_as(target, source, shape, 128);
    else if (width == 256)
        gather_as(target, source, shape, 256);
    else
        gather_as(target, source, shape, width);
}

static int fits(Py_ssize_t room, Py_ssize_t length, struct shape shape, Py_ssize_t width)
{
    if (shape.shards < 1 || width < 1 || length % shape.shards || length / shape.shards % width)
        return 0;
    Py_ssize_t row = length / shape.shards, last;
    return row <= shape.distance && !__builtin_mul_overflow(shape.shards - 1, shape.distance, &last) &&
           last <= room - row;
}

static PyObject *ended(Py_buffer *target, Py_buffer *source, int possible)
{
    PyBuffer_Release(target);
    PyBuffer_Release(source);
    if (possible)
        Py_RETURN_NONE;
    PyErr_SetString(PyExc_ValueError, "whole stripes are needed, and shards that fit them");
    return NULL;
}

static PyObject *gather(PyObject *module, PyObject *arguments)
{
    (void)module;
    Py_buffer target, source;
    struct shape shape = {0};
    Py_ssize_t width;
    if (!PyArg_ParseTuple(arguments, "w*y*nnn", &target, &source, &shape.shards, &width, &shape.distance))
        return NULL;
    int possible = fits(target.len, source.len, shape, width);
    if (possible) {
        shape.stripes = source.len / shape.shards / width;
        PyThreadState *state = source.len >= MANY_BYTES ? PyEval_SaveThread() : NULL;
        gather_any(target.buf, source.buf, shape, width);
        if (state != NULL)
            PyEval_RestoreThread(state);
    }
    return ended(&target, &source, possible);
}

static PyObject *scatter(PyObject *module, PyObject *arguments)
{
    (void)module;
    Py_buffer target, source;
    Py_ssize_t index, shards, width;
    if (!PyArg_ParseTuple(arguments, "w*y*nnn", &target, &source, &index, &shards, &width))
        return NULL;
    int possible = 0 <= index && index < shards && width > 0 && source.len % width == 0 && target.len % shards == 0 &&
                   target.len / shards == source.len;
    if (possible) {
        PyThreadState *state = source.len >= MANY_BYTES ? PyEval_SaveThread() : NULL;
        for (Py_ssize_t at = 0; at < source.len; at += width)
            memcpy((char *)target.buf + at * shards + index * width, (const char *)source.buf + at, width);
        if (state != NULL)
            PyEval_RestoreThread(state);
    }
    return ended(&target, &source, possible);
}

#define BLOCK_BYTES 4096
#define DEGREE 16
#define INTERLEAVED 4 /* blocks at a time, because each step of one has to wait for a lookup */

/* The coefficients of a polynomial over GF(2^8), the lowest first. The machine is little-endian. */
struct polynomial {
    uint64_t low, high;
};

static void multiples_of(const uint8_t *divisor, uint8_t field, struct polynomial table[256])
{
    uint8_t power[DEGREE];
    memcpy(power, divisor, DEGREE);
    table[0] = (struct polynomial){0, 0};
    for (int bit = 1; bit < 256; bit <<= 1) {
        memcpy(&table[bit], power, DEGREE);
        for (int rest = 1; rest < bit; rest++)
            table[bit + rest] = (struct polynomial){table[bit].low ^ table[rest].low, table[bit].high ^ table[rest].high};
        for (int i = 0; i < DEGREE; i++)
            power[i] = (uint8_t)(power[i] << 1 ^ (power[i] & 0x80 ? field : 0));
    }
}

static void divide(const uint8_t *blocks, Py_ssize_t count, const struct polynomial table[256], char *results)
{
    for (Py_ssize_t first = 0; first < count; first += INTERLEAVED) {
        struct polynomial rest[INTERLEAVED] = {{0, 0}};
        const uint8_t *block[INTERLEAVED];
        for (int slot = 0; slot < INTERLEAVED; slot++)
            block[slot] = blocks + Py_MIN(first + slot, count - 1) * BLOCK_BYTES;
        for (int at = 0; at < BLOCK_BYTES; at++)
            for (int slot = 0; slot < INTERLEAVED; slot++) {
                struct polynomial old = rest[slot], multiple = table[old.high >> 56];
                rest[slot].high = (old.high << 8 | old.low >> 56) ^ multiple.high;
                rest[slot].low = (old.low << 8 | block[slot][at]) ^ multiple.low;
            }
        memcpy(results + first * DEGREE, rest, Py_MIN(INTERLEAVED, count - first) * DEGREE);
    }
}

static PyObject *remainders(PyObject *module, PyObject *arguments)
{
    (void)module;
    Py_buffer blocks, divisor;
    unsigned char field;
    if (!PyArg_ParseTuple(arguments, "y*y*b", &blocks, &divisor, &field))
        return NULL;
    Py_ssize_t count = blocks.len / BLOCK_BYTES;
    PyObject *result = divisor.len == DEGREE ? PyBytes_FromStringAndSize(NULL, count * DEGREE)
                                             : PyErr_Format(PyExc_ValueError, "the divisor needs %d bytes", DEGREE);
    if (result != NULL) {
        char *results = PyBytes_AsString(result);
        struct polynomial table[256];
        Py_BEGIN_ALLOW_THREADS
        multiples_of(divisor.buf, field, table);
        divide(blocks.buf, count, table, results);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&divisor);
    PyBuffer_Release(&blocks);
    return result;
}

static PyMethodDef functions[] = {
    {"remainders", remainders, METH_VARARGS, "Of each whole block, by x^16 plus the divisor, in the field x^8 + field."},
    {"gather", gather, METH_VARARGS, "Copies the stripes of the source to the target, shard by shard."},
    {"scatter", scatter, METH_VARARGS, "Copies the units of one shard to their places in the target."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_stripes", .m_methods = functions};

PyMODINIT_FUNC PyInit__stripes(void)
{
    return PyModuleDef_Init(&module);
}
