/* The most multiply-adds in double precision that one core can do: independent sums that never leave the registers. */
#include <stdint.h>

#if defined(__AVX512F__)
enum { LANES = 8, SUMS = 24 };
#elif defined(__AVX__)
enum { LANES = 4, SUMS = 12 };
#elif defined(__aarch64__)
enum { LANES = 2, SUMS = 24 };
#else
enum { LANES = 2, SUMS = 12 };
#endif
typedef double vector __attribute__((vector_size(8 * LANES)));

/* Does `count` multiply-adds, or a few more. The caller names the factor, so that the compiler cannot know the result. */
double multiply_adds(int64_t count, double factor) {
    vector sum[SUMS], all = {0};
#pragma GCC unroll 24
    for (int i = 0; i < SUMS; i++) sum[i] = all + (double)i;
    do {
#pragma GCC unroll 24
        for (int i = 0; i < SUMS; i++) sum[i] = sum[i] * factor + factor;
    } while ((count -= SUMS * LANES) > 0);
#pragma GCC unroll 24
    for (int i = 0; i < SUMS; i++) all += sum[i];
    double total = 0;
    for (int t = 0; t < LANES; t++) total += all[t];
    return total;
}
