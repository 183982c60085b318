/* Checksums of blocks of 4 KiB: the low half of XXH3-64 of each, many at once.

   The published algorithm for long inputs, for a single length: a block is 64 stripes of 64 bytes. Eight numbers take up
   each stripe: what it has in their place times a part of the key, and what it has in their neighbour's. After every 16
   stripes they are scrambled, at the end merged. sum_blocks.h has the loop, compiled for registers of SSE2, which every
   x86-64 has, and for those of AVX2, which hold twice as much. On other processors the compiler chooses them. */

#define Py_LIMITED_API 0x030b0000 /* one file serves every CPython from 3.11 on */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

#define BLOCK_BYTES 4096
#define STRIPE_BYTES 64
#define SCRAMBLED_STRIPES 16 /* at a time */
#define MANY_BLOCKS 64       /* from here on other threads may run meanwhile: 256 KiB take 6 us and more */

#define PRIME32_1 0x9E3779B1u
#define PRIME32_2 0x85EBCA77u
#define PRIME32_3 0xC2B2AE3Du
#define PRIME64_1 0x9E3779B185EBCA87u
#define PRIME64_2 0xC2B2AE3D27D4EB4Fu
#define PRIME64_3 0x165667B19E3779F9u
#define PRIME64_4 0x85EBCA77C2B2AE63u
#define PRIME64_5 0x27D4EB2F165667C5u
#define PRIME_OF_MERGE 0x165667919E3779F9u

static const uint8_t KEY[192] = {
    0xb8, 0xfe, 0x6c, 0x39, 0x23, 0xa4, 0x4b, 0xbe, 0x7c, 0x01, 0x81, 0x2c, 0xf7, 0x21, 0xad, 0x1c,
    0xde, 0xd4, 0x6d, 0xe9, 0x83, 0x90, 0x97, 0xdb, 0x72, 0x40, 0xa4, 0xa4, 0xb7, 0xb3, 0x67, 0x1f,
    0xcb, 0x79, 0xe6, 0x4e, 0xcc, 0xc0, 0xe5, 0x78, 0x82, 0x5a, 0xd0, 0x7d, 0xcc, 0xff, 0x72, 0x21,
    0xb8, 0x08, 0x46, 0x74, 0xf7, 0x43, 0x24, 0x8e, 0xe0, 0x35, 0x90, 0xe6, 0x81, 0x3a, 0x26, 0x4c,
    0x3c, 0x28, 0x52, 0xbb, 0x91, 0xc3, 0x00, 0xcb, 0x88, 0xd0, 0x65, 0x8b, 0x1b, 0x53, 0x2e, 0xa3,
    0x71, 0x64, 0x48, 0x97, 0xa2, 0x0d, 0xf9, 0x4e, 0x38, 0x19, 0xef, 0x46, 0xa9, 0xde, 0xac, 0xd8,
    0xa8, 0xfa, 0x76, 0x3f, 0xe3, 0x9c, 0x34, 0x3f, 0xf9, 0xdc, 0xbb, 0xc7, 0xc7, 0x0b, 0x4f, 0x1d,
    0x8a, 0x51, 0xe0, 0x4b, 0xcd, 0xb4, 0x59, 0x31, 0xc8, 0x9f, 0x7e, 0xc9, 0xd9, 0x78, 0x73, 0x64,
    0xea, 0xc5, 0xac, 0x83, 0x34, 0xd3, 0xeb, 0xc3, 0xc5, 0x81, 0xa0, 0xff, 0xfa, 0x13, 0x63, 0xeb,
    0x17, 0x0d, 0xdd, 0x51, 0xb7, 0xf0, 0xda, 0x49, 0xd3, 0x16, 0x55, 0x26, 0x29, 0xd4, 0x68, 0x9e,
    0x2b, 0x16, 0xbe, 0x58, 0x7d, 0x47, 0xa1, 0xfc, 0x8f, 0xf8, 0xb8, 0xd1, 0x7a, 0xd0, 0x31, 0xce,
    0x45, 0xcb, 0x3a, 0x8f, 0x95, 0x16, 0x04, 0x28, 0xaf, 0xd7, 0xfb, 0xca, 0xbb, 0x4b, 0x40, 0x7e,
};
#define KEY_OF_SCRAMBLE (KEY + 128)
#define KEY_OF_LAST_STRIPE (KEY + 121)
#define KEY_OF_MERGE (KEY + 11)

static uint64_t number_at(const uint8_t *place)
{
    uint64_t number;
    memcpy(&number, place, sizeof number);
    return number;
}

static uint64_t folded_product(uint64_t one, uint64_t other)
{
    unsigned __int128 product = (unsigned __int128)one * other;
    return (uint64_t)product ^ (uint64_t)(product >> 64);
}

static uint32_t merged(const uint64_t numbers[8])
{
    uint64_t sum = BLOCK_BYTES * PRIME64_1;
    for (int i = 0; i < 8; i += 2) {
        const uint8_t *key = KEY_OF_MERGE + 8 * i;
        sum += folded_product(numbers[i] ^ number_at(key), numbers[i + 1] ^ number_at(key + 8));
    }
    sum = (sum ^ sum >> 37) * PRIME_OF_MERGE;
    return (uint32_t)(sum ^ sum >> 32);
}

#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "the checksums need a little-endian processor"
#elif !defined(__x86_64__) || defined(PORTABLE)
#define SUM_BLOCKS sum_blocks
#define TARGET
#define VECTOR_BYTES 16
#define LOW_PRODUCT(one, other) (((one) & UINT32_MAX) * ((other) & UINT32_MAX))
#define SWAPPED(vector) ((Vector){(vector)[1], (vector)[0]})
#include "sum_blocks.h"
#else
#include <immintrin.h>
#define sum_blocks (__builtin_cpu_supports("avx2") ? sum_blocks_avx2 : sum_blocks_sse2)

#define SUM_BLOCKS sum_blocks_sse2
#define TARGET target("sse2")
#define VECTOR_BYTES 16
#define LOW_PRODUCT(one, other) (Vector)_mm_mul_epu32((__m128i)(one), (__m128i)(other))
#define SWAPPED(vector) (Vector)_mm_shuffle_epi32((__m128i)(vector), 0x4e)
#include "sum_blocks.h"

#define SUM_BLOCKS sum_blocks_avx2
#define TARGET target("avx2")
#define VECTOR_BYTES 32
#define LOW_PRODUCT(one, other) (Vector)_mm256_mul_epu32((__m256i)(one), (__m256i)(other))
#define SWAPPED(vector) (Vector)_mm256_shuffle_epi32((__m256i)(vector), 0x4e)
#include "sum_blocks.h"
#endif

static PyObject *sums_of(PyObject *module, PyObject *blocks)
{
    (void)module;
    Py_buffer view;
    if (PyObject_GetBuffer(blocks, &view, PyBUF_SIMPLE) < 0)
        return NULL;
    Py_ssize_t count = view.len / BLOCK_BYTES;
    PyObject *result = PyBytes_FromStringAndSize(NULL, count * (Py_ssize_t)sizeof(uint32_t));
    if (result != NULL) {
        uint32_t *sums = (uint32_t *)PyBytes_AsString(result);
        PyThreadState *state = count >= MANY_BLOCKS ? PyEval_SaveThread() : NULL;
        sum_blocks(view.buf, count, sums);
        if (state != NULL)
            PyEval_RestoreThread(state);
    }
    PyBuffer_Release(&view);
    return result;
}

static PyMethodDef functions[] = {
    {"sums_of", sums_of, METH_O, "The checksums of whole blocks, as 32-bit numbers of this machine."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_block_sums", .m_methods = functions};

PyMODINIT_FUNC PyInit__block_sums(void)
{
    return PyModuleDef_Init(&module);
}
