/* AES-XTS of a whole request in one call (encryption/sectors.py has the rules).

   Each sector has a tweak of its own, and the library 'cryptography' needs a new cipher object for each tweak, which
   costs five times as much as encrypting the sector. OpenSSL can change the tweak of a context. This file contains no
   cryptography: it loads the system's libcrypto at import, so that building it needs no OpenSSL headers. */

#define Py_LIMITED_API 0x030b0000 /* one file serves every CPython from 3.11 on */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <dlfcn.h>
#include <stdint.h>
#include <string.h>

#define BLOCK_BYTES 16
#define NUMBERED_BYTES 512 /* the kernel numbers sectors of any size in these units */
#define SECTOR_BYTES_MAX 4096
#define MANY_BYTES (64 << 10) /* above this, other threads may run meanwhile */

static struct {
    void *(*fetch)(void *library, const char *name, const char *properties);
    void *(*new_context)(void);
    void (*free_context)(void *context);
    int (*init)(void *context, const void *cipher, void *engine, const uint8_t *key, const uint8_t *tweak, int encrypt);
    int (*update)(void *context, uint8_t *out, int *out_bytes, const uint8_t *in, int in_bytes);
    const void *aes128, *aes256;
} evp;

static void keep_zero_blocks(uint8_t *plain, const uint8_t *stored, size_t length)
{
    static const uint8_t zeros[BLOCK_BYTES];
    for (size_t at = 0; at < length; at += BLOCK_BYTES)
        if (memcmp(stored + at, zeros, BLOCK_BYTES) == 0)
            memset(plain + at, 0, BLOCK_BYTES);
}

static int run(void *context, uint8_t *out, const uint8_t *in, size_t length, uint64_t offset, size_t sector_bytes,
               uint64_t first, int encrypt)
{
    while (length > 0) {
        size_t begin = offset % sector_bytes, count = sector_bytes - begin < length ? sector_bytes - begin : length;
        uint64_t number = first + offset / sector_bytes * (sector_bytes / NUMBERED_BYTES);
        uint8_t tweak[16] = {[8] = number < first}, sector[SECTOR_BYTES_MAX];
        int made;
        for (int i = 0; i < 8; i++)
            tweak[i] = (uint8_t)(number >> 8 * i);
        if (!evp.init(context, NULL, NULL, NULL, tweak, encrypt))
            return 0;
        if (begin == 0) {
            if (!evp.update(context, out, &made, in, (int)count))
                return 0;
        } else { /* XTS starts at the beginning of a sector */
            memset(sector, 0, begin);
            memcpy(sector + begin, in, count);
            if (!evp.update(context, sector, &made, sector, (int)(begin + count)))
                return 0;
            memcpy(out, sector + begin, count);
        }
        if (!encrypt)
            keep_zero_blocks(out, in, count);
        out += count, in += count, offset += count, length -= count;
    }
    return 1;
}

static PyObject *transform(PyObject *module, PyObject *arguments)
{
    (void)module;
    Py_ssize_t sector_bytes;
    unsigned long long first, offset;
    Py_buffer key, in;
    int encrypt;
    if (!PyArg_ParseTuple(arguments, "y*nKKy*p", &key, &sector_bytes, &first, &offset, &in, &encrypt))
        return NULL;
    PyObject *out = NULL;
    if ((key.len != 32 && key.len != 64) || sector_bytes < NUMBERED_BYTES || sector_bytes > SECTOR_BYTES_MAX ||
        sector_bytes % NUMBERED_BYTES || offset % BLOCK_BYTES || in.len % BLOCK_BYTES)
        PyErr_SetString(PyExc_ValueError, "AES-XTS does not take this key, sector size or range");
    else if ((out = PyByteArray_FromStringAndSize(NULL, in.len)) != NULL) {
        uint8_t *target = (uint8_t *)PyByteArray_AsString(out);
        PyThreadState *state = in.len > MANY_BYTES ? PyEval_SaveThread() : NULL;
        void *context = evp.new_context();
        int done = context != NULL &&
                   evp.init(context, key.len == 32 ? evp.aes128 : evp.aes256, NULL, key.buf, NULL, encrypt) &&
                   run(context, target, in.buf, (size_t)in.len, offset, (size_t)sector_bytes, first, encrypt);
        evp.free_context(context);
        if (state != NULL)
            PyEval_RestoreThread(state);
        if (!done) {
            Py_CLEAR(out);
            PyErr_SetString(PyExc_ValueError, "OpenSSL refuses AES-XTS with this key");
        }
    }
    PyBuffer_Release(&key);
    PyBuffer_Release(&in);
    return out;
}

static PyMethodDef functions[] = {
    {"transform", transform, METH_VARARGS, "Encrypts or decrypts a range of a disk."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_xts", .m_methods = functions};

PyMODINIT_FUNC PyInit__xts(void)
{
    void *library = dlopen("libcrypto.so.3", RTLD_NOW | RTLD_LOCAL);
    if (library == NULL || !(evp.fetch = dlsym(library, "EVP_CIPHER_fetch")) ||
        !(evp.new_context = dlsym(library, "EVP_CIPHER_CTX_new")) ||
        !(evp.free_context = dlsym(library, "EVP_CIPHER_CTX_free")) ||
        !(evp.init = dlsym(library, "EVP_CipherInit_ex")) || !(evp.update = dlsym(library, "EVP_CipherUpdate")) ||
        !(evp.aes128 = evp.fetch(NULL, "AES-128-XTS", NULL)) || !(evp.aes256 = evp.fetch(NULL, "AES-256-XTS", NULL))) {
        PyErr_SetString(PyExc_ImportError, "no libcrypto.so.3 with AES-XTS");
        return NULL;
    }
    return PyModuleDef_Init(&module);
}
