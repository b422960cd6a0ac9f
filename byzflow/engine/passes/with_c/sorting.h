/* Comparator networks on the columns of a tile. kernels.c includes this for each T: float, double and, with KEYS, int16_t. */
#ifndef LEVEL

/* An integer that is in the same order as the 16-bit float with these bits. The key of a key is the float again. */
#define KEY(bits) ((int16_t)((bits) ^ ((int16_t)((bits) >> 15) & 0x7fff)))

/* One level of Batcher's network for N values v, in which sorted runs of p are merged: v[i] and v[i + k] are compared. */
#define LEVEL(p, k)                                                                                \
    UNROLL for (int i = 0; i < N - (k); i++)                                     \
        if (i >= (k) % (p) && (i - (k) % (p)) / (k) % 2 == 0 && i / (2 * (p)) == (i + (k)) / (2 * (p))) { \
            const T x = v[i], y = v[i + (k)];                                                      \
            v[i] = y < x ? y : x; /* two comparisons, so that the compiler sees a minimum and a maximum */ \
            v[i + (k)] = x < y ? y : x;                                                            \
        }
#define MERGES_1 LEVEL(1, 1)
#define MERGES_2 LEVEL(2, 2) LEVEL(2, 1)
#define MERGES_4 LEVEL(4, 4) LEVEL(4, 2) LEVEL(4, 1)
#define MERGES_8 LEVEL(8, 8) LEVEL(8, 4) LEVEL(8, 2) LEVEL(8, 1)

#endif

/* Sort each column of N rows into a tile of N rows of B; source and tile may be the same. Returns 0 only if all
 * values are finite. With KEYS, the tile gets keys, and the result is the largest pattern of bits without its sign.
 *
 * Batcher's odd-even merge sort of one column, written for scalars. N is fixed and every loop is unrolled, so that v
 * lies in registers, and the compiler turns the loop over the columns into one vector of them at a time. */
INLINE int NAME(sort_columns)(const T *const *rows, T *tile, const int B, const int N) {
    enum { W = sizeof(T) == 2 ? 32 : 16, LATER = sizeof(T) == 2 ? 2 * AHEAD : AHEAD };
    T odd[W] = {0};
    for (int c = 0; c < B; c += W) {
        for (int i = 0; i < N; i++)
            for (size_t byte = 0; byte < W * sizeof(T); byte += 64)
                __builtin_prefetch((const char *)(rows[i] + c + LATER * B) + byte, 0, 2);
        LANE_BY_LANE
        for (int j = 0; j < W; j++) {
            T v[RUN];
#ifdef KEYS
            T most = odd[j];
            UNROLL
            for (int i = 0; i < N; i++) {
                const T x = rows[i][c + j], size = x & 0x7fff;
                v[i] = KEY(x);
                most = size > most ? size : most;
            }
            odd[j] = most;
#else
            T sum[4]; /* several sums, so that they do not wait for each other; 0 times NaN or Inf is NaN */
            UNROLL
            for (int i = 0; i < N; i++) {
                v[i] = rows[i][c + j];
                sum[i % 4] = i < 4 ? v[i] : sum[i % 4] + v[i];
            }
            odd[j] += (N > 2 ? (sum[0] + sum[1]) + (sum[2] + sum[3]) : sum[0] + sum[1]) * 0;
#endif
            MERGES_1
            if (N > 2) { MERGES_2 }
            if (N > 4) { MERGES_4 }
            if (N > 8) { MERGES_8 }
            UNROLL
            for (int i = 0; i < N; i++) tile[i * B + c + j] = v[i];
        }
    }
    int found = 0;
#ifdef KEYS
    for (int j = 0; j < W; j++) found = odd[j] > found ? odd[j] : found;
#else
    for (int j = 0; j < W; j++) found |= odd[j] != 0; /* as NaN is */
#endif
    return found;
}

/* The same for any number of rows up to RUN; behind them are pointers to PAD rows that sort last, and room for these. */
INLINE int NAME(sort_run)(const T *const *rows, int n, T *tile, const int B) {
    switch ((n + 1) / 2 * 2) { /* each length costs seconds of compiling */
    case 2: return NAME(sort_columns)(rows, tile, B, 2);
    case 4: return NAME(sort_columns)(rows, tile, B, 4);
    case 6: return NAME(sort_columns)(rows, tile, B, 6);
    case 8: return NAME(sort_columns)(rows, tile, B, 8);
    case 10: return NAME(sort_columns)(rows, tile, B, 10);
    case 12: return NAME(sort_columns)(rows, tile, B, 12);
    case 14: return NAME(sort_columns)(rows, tile, B, 14);
    default: return NAME(sort_columns)(rows, tile, B, RUN);
    }
}

/* Merge two sorted halves of RUN rows in registers. That stores a third of the values that single comparators store. */
INLINE void NAME(merge_run)(T *first, size_t apart, const int B) {
    enum { N = RUN };
    LANE_BY_LANE
    for (int j = 0; j < B; j++) {
        T v[N];
        UNROLL
        for (int i = 0; i < N; i++) v[i] = first[i * apart + j];
        MERGES_8
        UNROLL
        for (int i = 0; i < N; i++) first[i * apart + j] = v[i];
    }
}

/* The rest of the network, from sorted runs on. */
INLINE void NAME(merge)(T *restrict tile, const program *p, const int B) {
    const uint16_t *c = p->network;
    for (int k = 0; k < p->comparators; k++, c += 3) {
        T *restrict a = tile + (size_t)c[0] * B, *restrict b = tile + (size_t)c[1] * B;
        if (c[2] == 3) {
            for (int j = 0; j < B; j++) {
                T x = a[j], y = b[j];
                a[j] = y < x ? y : x; /* two comparisons, so that the compiler sees a minimum and a maximum */
                b[j] = x < y ? y : x;
            }
        } else if (c[2] == 4) {
            NAME(merge_run)(a, b - a, B);
        } else if (c[2] == 1) {
            for (int j = 0; j < B; j++) a[j] = b[j] < a[j] ? b[j] : a[j];
        } else {
            for (int j = 0; j < B; j++) b[j] = b[j] < a[j] ? a[j] : b[j];
        }
    }
}
