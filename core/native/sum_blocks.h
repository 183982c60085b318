/* SUM_BLOCKS for one width of registers; block_sums.c includes this for each and says which.

   LOW_PRODUCT multiplies the low halves of numbers, SWAPPED exchanges neighbours. What numbers take up from their
   neighbours is only added, so it is added up apart and brought over once for 16 stripes. */

#define VECTORS (STRIPE_BYTES / VECTOR_BYTES)

__attribute__((TARGET)) static void SUM_BLOCKS(const uint8_t *stripe, Py_ssize_t count, uint32_t *sums)
{
    typedef uint64_t Vector __attribute__((vector_size(VECTOR_BYTES), aligned(1), may_alias));
    const Vector prime = (Vector){0} + PRIME32_1;

    for (; count > 0; count--) {
        uint64_t numbers[8] = {
            PRIME32_3, PRIME64_1, PRIME64_2, PRIME64_3, PRIME64_4, PRIME32_2, PRIME64_5, PRIME32_1,
        };
        Vector state[VECTORS];
        memcpy(state, numbers, sizeof state);
        for (int left = BLOCK_BYTES / STRIPE_BYTES / SCRAMBLED_STRIPES - 1; left >= 0; left--) {
            Vector neighbours[VECTORS] = {0};
#pragma GCC unroll 8
            for (int i = 0; i < SCRAMBLED_STRIPES; i++, stripe += STRIPE_BYTES) {
                /* The processor prefetches within a page only, and a block is one. Beyond the end this does nothing. */
                __builtin_prefetch((const void *)((uintptr_t)stripe + BLOCK_BYTES), 0, 2);
                const uint8_t *key = left == 0 && i == SCRAMBLED_STRIPES - 1 ? KEY_OF_LAST_STRIPE : KEY + 8 * i;
#pragma GCC unroll 4
                for (int j = 0; j < VECTORS; j++) {
                    Vector data = ((const Vector *)stripe)[j], mixed = data ^ ((const Vector *)key)[j];
                    state[j] += LOW_PRODUCT(mixed, mixed >> 32);
                    neighbours[j] += data;
                }
            }
#pragma GCC unroll 4
            for (int j = 0; j < VECTORS; j++) {
                state[j] += SWAPPED(neighbours[j]);
                if (left > 0) {
                    Vector mixed = state[j] ^ state[j] >> 47 ^ ((const Vector *)KEY_OF_SCRAMBLE)[j];
                    state[j] = LOW_PRODUCT(mixed, prime) + (LOW_PRODUCT(mixed >> 32, prime) << 32);
                }
            }
        }
        memcpy(numbers, state, sizeof numbers);
        *sums++ = merged(numbers);
    }
}

#undef SUM_BLOCKS
#undef TARGET
#undef VECTOR_BYTES
#undef LOW_PRODUCT
#undef SWAPPED
#undef VECTORS
