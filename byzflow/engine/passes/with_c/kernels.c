/* The passes over the rows, on the rows' own memory: no stacking, no copy larger than a tile.
 *
 * Plain C, called through ctypes: it knows neither Python nor torch, and holds no lock. A caller splits the
 * coordinates between threads. The file is compiled once for each family of processors (hatch_build.py), and
 * includes itself for float and for double.
 *
 *   byzflow_pass      mix the rows (weights, or not), then rank each column by a comparator network
 *   byzflow_gram      inner products of the rows, extra vectors and the origin, centred tile by tile
 *   byzflow_measure   the same, and the sums of each row's magnitudes and fourth powers
 *   byzflow_norms     their squares alone
 *   byzflow_combine   weighted sums of the rows
 *   byzflow_clamp     one weighted sum, with each value cut to the fences of its column
 *   byzflow_array_norms, byzflow_pick, byzflow_clipped_sum   measure, sample and clip each array (array_passes.h)
 *   byzflow_grams, byzflow_squares, byzflow_combines   the same for many problems of n rows each
 *
 * `rows` is a table (arrays, n) of addresses, `lengths` has the length of each array, and `kinds` says how each row is
 * stored (spans.h). A call works through the coordinates from `start` to `stop`, numbered through the arrays. `out` is a
 * table (arrays, m), and its rows are stored as `out_kind`.
 *
 * All note NaN and Inf while they read, and return NO_MEMORY if there is none for their tiles.
 */
#ifndef T

#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#define SATURATE 1e140 /* float64 coordinates beyond this count as this in products: see rows.py */
#define NO_MEMORY (-1)

#ifdef __clang__
#pragma clang fp contract(on) /* else some branches fuse product and sum, and others do not */
#define UNROLL _Pragma("clang loop unroll(full)")
#define LANE_BY_LANE _Pragma("clang loop vectorize(assume_safety) interleave(disable)")
#else
#define UNROLL _Pragma("GCC unroll 32")
#define LANE_BY_LANE _Pragma("GCC ivdep")
#endif
#define INLINE static inline __attribute__((always_inline))
#define ALIGNED __attribute__((aligned(64)))

#include "spans.h"

/* A vector is as wide as a register of the processor that is compiled for: gcc keeps wider ones in memory. */
#if defined(__AVX512F__)
#define LANES 8
#define EACH(lane, w) lane(0, w), lane(1, w), lane(2, w), lane(3, w), lane(4, w), lane(5, w), lane(6, w), lane(7, w)
#elif defined(__AVX__)
#define LANES 4
#define EACH(lane, w) lane(0, w), lane(1, w), lane(2, w), lane(3, w)
#else
#define LANES 2
#define EACH(lane, w) lane(0, w), lane(1, w)
#endif
typedef double vector __attribute__((vector_size(8 * LANES), aligned(8), may_alias));
#define AT(t, x) (x)[t]
#define VALUE_AT(t, x) NAME(value)((x)[t])

/* Adds lanes of a to their neighbours at a distance of w, and those of b: of each sum one copy is kept, a's where the
 * lane's number has no bit w, b's where it has. */
#define OWN(t, w) ((t) & (w) ? LANES + (t) : (t))
#define NEIGHBOUR(t, w) ((((t) ^ (w)) % LANES) + ((t) & (w) ? LANES : 0))
#define OTHER(t, w) (((t) ^ (w)) % LANES)
#ifdef __clang__
#define PICK(a, b, lane, w) __builtin_shufflevector(a, b, EACH(lane, w))
#else
typedef int64_t places __attribute__((vector_size(8 * LANES)));
#define PICK(a, b, lane, w) __builtin_shuffle(a, b, (places){EACH(lane, w)})
#endif
#define HALVE(sum, count, w)                                                                        \
    if (LANES > (w)) {                                                                              \
        count /= 2;                                                                                 \
        for (int i = 0; i < count; i++)                                                             \
            sum[i] = PICK(sum[2 * i], sum[2 * i + 1], OWN, w) + PICK(sum[2 * i], sum[2 * i + 1], NEIGHBOUR, w); \
    }

/* Rows and columns of a block of inner products: its sums, and HIGH + 1 operands, fill the registers. */
#if defined(__AVX512F__) || defined(__aarch64__)
#define HIGH 4 /* 32 registers */
#define MIXED 10
#else
#define HIGH 3 /* 16 */
#define MIXED 5
#endif
#define WIDE 4
#define SUMS (HIGH * WIDE)

#define APART (256 + 8) /* rows of the Gram's tile: a power of 2 apart, they would compete for places in the cache */
#define COPIES_APART (256 + 16) /* the same for rows that it has to copy */

typedef struct {
    const char *next;
    ptrdiff_t step; /* bytes of LANES coordinates */
} stream;

/* Asks for the next LANES coordinates of two rows: memory answers a few requests at a time. */
INLINE void fetch_later(stream *later) {
    for (int k = 0; k < 2; k++) __builtin_prefetch(later[k].next, 0, 2), later[k].next += later[k].step;
}

/* total (SUMS,) += the sums of the lanes. Each is one sum in one order, whatever its place: equal rows get equal products. */
INLINE void add_lanes(vector *sum, double *total) {
    int count = SUMS; /* of vectors, which in the end hold one sum a lane */
    HALVE(sum, count, 1)
    HALVE(sum, count, 2)
    HALVE(sum, count, 4)
    for (int i = 0; i < count; i++) *(vector *)(total + i * LANES) += sum[i];
}

INLINE double sum_lanes(vector lanes) {
    if (LANES > 4) lanes += PICK(lanes, lanes, OTHER, 4);
    if (LANES > 2) lanes += PICK(lanes, lanes, OTHER, 2);
    return lanes[0] + lanes[1];
}

/* total[k * WIDE + l] += the product of row k of HIGH rows a with row l of `wide` rows b, over `width` coordinates, a
 * multiple of LANES. Meanwhile as many of two `later` rows are fetched, unless that is NULL. */
INLINE void block(const double *a, const double *b, const int wide, int width, double *total, stream *later) {
    vector sum[SUMS];
    UNROLL
    for (int i = 0; i < SUMS; i++) sum[i] = (vector){0};
    const double *const end = a + width;
    do { /* at least once, or else gcc keeps the sums in memory too */
        if (later) fetch_later(later);
        vector x[HIGH];
        for (int k = 0; k < HIGH; k++) x[k] = *(const vector *)(a + k * APART);
        for (int l = 0; l < wide; l++) {
            const vector y = *(const vector *)(b + l * APART);
            for (int k = 0; k < HIGH; k++) sum[k * WIDE + l] += x[k] * y;
        }
        a += LANES, b += LANES;
    } while (a < end);
    add_lanes(sum, total);
}

/* The place of the product of rows i <= j among the blocks, of which a line has `across`. A line starts on the diagonal. */
INLINE size_t place(unsigned i, unsigned j, size_t across) {
    const unsigned right = j - i / HIGH * HIGH;
    return (i / HIGH * across + right / WIDE) * SUMS + i % HIGH * WIDE + right % WIDE;
}

/* Exchanges the products of row `own` among the blocks for those of the origin, (n + 1,); nothing for row -1. */
INLINE void exchange(double *blocks, size_t across, int own, int n, double *origin) {
    for (int i = 0; own >= 0 && i < n; i++) {
        double *a = blocks + (i < own ? place(i, own, across) : place(own, i, across)), *b = origin + (i == own ? n : i);
        const double kept = *a;
        *a = *b, *b = kept;
    }
}

/* inner (n + 1, n + 1) = the products of n rows among the blocks, in both triangles; square by square, for the cache. */
static void copy_symmetric(const double *blocks, size_t across, int n, double *inner) {
    for (int top = 0; top < n; top += 32)
        for (ptrdiff_t j = top; j < n; j++)
            for (ptrdiff_t i = top; i < top + 32 && i <= j; i++)
                inner[i * (n + 1) + j] = inner[j * (n + 1) + i] = blocks[place(i, j, across)];
}

#define COMBINED 2048          /* coordinates of a weighted sum that stay in the first cache */
#define FAR 256                /* coordinates that it fetches ahead */
#define STRIP (2 * LANES)      /* coordinates of MIXED lines that are mixed at a time, their sums in registers */
#define LONG (8 * LANES)       /* the same for one line by its shares */
#define NEAR_WEIGHTS (1 << 14) /* that stay in the second cache */
#define SPARSE 3 /* a mixing with less than one weight in so many is done weight by weight */

/* out (MIXED, STRIP) = sums of the n rows of x, (n, STRIP), by MIXED lines of weights. */
INLINE void mix(const double *x, const double *const *weights, int n, double *out) {
    vector sum[MIXED][2];
    UNROLL
    for (int r = 0; r < MIXED; r++) sum[r][0] = sum[r][1] = (vector){0};
    int i = 0;
    do {
        const vector low = *(const vector *)x, high = *(const vector *)(x + LANES);
        for (int r = 0; r < MIXED; r++) {
            sum[r][0] += weights[r][i] * low;
            sum[r][1] += weights[r][i] * high;
        }
        x += STRIP;
    } while (++i < n);
    memcpy(out, sum, sizeof sum);
}

typedef struct {
    int64_t row;
    double weight; /* 0 ends a list */
} share;

/* out (LONG,) = start + rows of x, (n, LONG), times their weights. Returns the place behind the list. */
INLINE const share *mix_shares(const double *x, const share *each, const vector *start, vector *out) {
    vector sum[8];
    UNROLL
    for (int v = 0; v < 8; v++) sum[v] = start[v];
    for (; each->weight != 0; each++)
        UNROLL
        for (int v = 0; v < 8; v++) sum[v] += each->weight * *(const vector *)(x + each->row * LONG + v * LANES);
    UNROLL
    for (int v = 0; v < 8; v++) out[v] = sum[v];
    return each + 1;
}

/* Whole cache lines; NULL if there is no memory. */
INLINE void *room(size_t bytes) { return aligned_alloc(64, (bytes + 63) / 64 * 64); }

/* Rows that are sorted at a time in registers (kernels.py has it too), more of them that fill such a run up, and tiles
 * that are fetched ahead. */
#define RUN 16
#define PAD 1
#define AHEAD 2

/* A row of lower median norm among those that are finite, by its index; -1 if there is none. */
INLINE int median_row(const double *norms, int n) {
    int64_t finite = 0;
    for (int i = 0; i < n; i++) finite += norms[i] < __builtin_inf();
    double least = -1, most = __builtin_inf(); /* the median lies between them */
    for (int i = 0; i < n; i++) {
        if (!(least < norms[i] && norms[i] < most)) continue;
        int64_t below = 0, upto = 0;
        for (int j = 0; j < n; j++) below += norms[j] < norms[i], upto += norms[j] <= norms[i];
        if (below > (finite - 1) / 2) most = norms[i];
        else if (upto <= (finite - 1) / 2) least = norms[i];
        else return i;
    }
    return -1;
}

/* What is done with a sorted column; the same numbers are in kernels.py. */
enum { RANK_MEAN = 1, CLAMPED_MEAN = 2, NEAREST_MEAN = 3, DEVIATED = 4 };

typedef struct {
    int32_t mode;
    int32_t low, high;           /* ranks whose mean is the result, or the pivot, or that are not clamped */
    int32_t count;               /* values kept around the pivot */
    int32_t comparators;         /* of the network */
    const uint16_t *network;     /* (low row, high row, kept) triples; see `network` in ranks.py */
    double factor;               /* DEVIATED: mean + factor * standard deviation, of divisor m - count */
} program;

/* A column's fences lie `margin` times the range of its middle values beyond these, and `slack` farther: see clamping.py. */
typedef struct {
    const double *scales, *weights; /* (n,): of each row before it is cut, and after it */
    double margin, slack;
} clamping;

#define T int16_t
#define NAME(x) x##_i16
#define KEYS 1
#include "sorting.h"
#undef T
#undef NAME
#undef KEYS

#define T float
#define BITS uint32_t
#define EXPONENT 0x7f800000u
#define SIGN 0x80000000u
#define LARGEST __FLT_MAX__
#define NAME(x) x##_f32
#include "kernels.c"
#undef T
#undef BITS
#undef EXPONENT
#undef SIGN
#undef LARGEST
#undef NAME

#define T double
#define BITS uint64_t
#define EXPONENT 0x7ff0000000000000ull
#define SIGN 0x8000000000000000ull
#define LARGEST __DBL_MAX__
#define NAME(x) x##_f64
#define DOUBLE 1
#include "kernels.c"

#else /* ------------------------------------------------------------------ once for each T */

/* A coordinate as sums take it. */
INLINE double NAME(value)(T x) {
#ifdef DOUBLE
    return x > SATURATE ? SATURATE : x < -SATURATE ? -SATURATE : x;
#else
    return x;
#endif
}

/* LANES coordinates as sums take them. Converted straight from memory, they need no shuffle. */
INLINE vector NAME(values)(const T *x) {
    return (vector){EACH(VALUE_AT, x)};
}

/* Whether one of `width` coordinates is NaN or Inf: without the sign, these are the largest of all bit patterns. */
INLINE int NAME(infinite)(const T *row, int width) {
    BITS largest = 0;
    for (int j = 0; j < width; j++) {
        BITS bits;
        memcpy(&bits, row + j, sizeof bits);
        bits &= ~SIGN;
        largest = bits > largest ? bits : largest;
    }
    return largest >= EXPONENT;
}

#ifdef DOUBLE
#define IS_16_BITS(kind) 0
#else
#define IS_16_BITS(kind) (kind)
#endif
#define BYTES(kind) (IS_16_BITS(kind) ? 2 : (int)sizeof(T))

/* Fetches B coordinates of a row into the second cache. Asked for more than a few lines at once, the processor waits. */
INLINE void NAME(fetch)(const char *row, int kind, ptrdiff_t c, const int B) {
    if (IS_16_BITS(kind))
        for (int byte = 0; byte < B * 2; byte += 64) __builtin_prefetch(row + c * 2 + byte, 0, 2);
    else
        for (size_t byte = 0; byte < B * sizeof(T); byte += 64) __builtin_prefetch(row + c * sizeof(T) + byte, 0, 2);
}

/* `width` coordinates of a row from c on, then zeros up to B: where they lie, if that is possible, or else in `copy`. */
INLINE const T *NAME(read)(const char *row, int kind, ptrdiff_t c, int width, T *copy, const int B) {
    if (width < B) copy_padded(row + c * BYTES(kind), IS_16_BITS(kind), copy, width, B, sizeof(T));
    else if (IS_16_BITS(kind)) widen((const uint16_t *)row + c, kind, (float *)copy, B);
    else return (const T *)row + c;
    return copy;
}

/* The same minus an origin, unless that is NULL. */
INLINE const T *NAME(read_less)(const char *row, int kind, const T *origin, ptrdiff_t c, int width, T *copy, const int B) {
    const T *x = NAME(read)(row, kind, c, width, copy, B);
    if (x == copy || origin) NAME(fetch)(row, kind, c + 2 * AHEAD * B, B); /* the caller only fetches behind what it gets */
    if (!origin) return x;
    LANE_BY_LANE
    for (int j = 0; j < B; j++) copy[j] = x[j] - origin[j];
    return copy;
}

/* Writes `width` of B values to a row, from c on. */
INLINE void NAME(write)(const T *values, char *row, int kind, ptrdiff_t c, int width, const int B) {
    if (IS_16_BITS(kind)) narrow((const float *)values, kind, (uint16_t *)row + c, width);
    else if (width == B) memcpy((T *)row + c, values, B * sizeof(T));
    else memcpy((T *)row + c, values, (size_t)width * sizeof(T));
}

#include "sorting.h"

/* Sum in double, so that values near the limit of float do not overflow. */
INLINE void NAME(reduce)(const T *restrict tile, int m, const program *p, double *restrict out, const int B) {
    const int low = p->low, high = p->high;
    for (int c = 0; c < B; c += LONG) {
        vector sum[8];
        UNROLL
        for (int v = 0; v < 8; v++) sum[v] = (vector){0};
        for (const T *row = tile + (size_t)low * B + c; row < tile + (size_t)high * B; row += B)
            UNROLL
            for (int v = 0; v < 8; v++) sum[v] += (vector){EACH(AT, row + v * LANES)};
        UNROLL
        for (int v = 0; v < 8; v++) *(vector *)(out + c + v * LANES) = sum[v];
    }
    if (p->mode == CLAMPED_MEAN) {
        const double below = low, above = m - high;
        const T *first = tile + (size_t)low * B, *last = tile + (size_t)(high - 1) * B;
        for (int j = 0; j < B; j++) out[j] = (out[j] + below * first[j] + above * last[j]) / m;
        return;
    }
    if (high - low > 2) {
        const double size = high - low;
        for (int j = 0; j < B; j++) out[j] /= size;
    } else if (high - low == 2) {
        for (int j = 0; j < B; j++) out[j] *= 0.5; /* the same, without the time of a division */
    }
    if (p->mode != NEAREST_MEAN) return;
    /* The values nearest to the pivot are neighbours in the column: a window moves up while that brings it nearer. */
    const int count = p->count, moves = m - count;
    double end[B], sum[B];
    for (int j = 0; j < B; j++) end[j] = count;
    for (int s = 0; s < moves; s++) {
        const T *first = tile + (size_t)s * B, *next = first + (size_t)count * B;
        for (int j = 0; j < B; j++) end[j] += out[j] - first[j] > next[j] - out[j] ? 1.0 : 0.0;
    }
    for (int j = 0; j < B; j++) sum[j] = end[j] <= count ? (double)tile[j] : 0.0;
    for (int i = 1; i < m; i++) {
        const T *row = tile + (size_t)i * B;
        const double least = i, most = i + count; /* row i is in the windows that end behind i, and by i + count */
        if (i < moves && i < count)
            for (int j = 0; j < B; j++) sum[j] += end[j] <= most ? (double)row[j] : 0.0;
        else if (i < moves)
            for (int j = 0; j < B; j++) sum[j] += end[j] <= most && end[j] > least ? (double)row[j] : 0.0;
        else if (i < count)
            for (int j = 0; j < B; j++) sum[j] += row[j];
        else
            for (int j = 0; j < B; j++) sum[j] += end[j] > least ? (double)row[j] : 0.0;
    }
    for (int j = 0; j < B; j++) out[j] = sum[j] / count;
}

/* x = `width` coordinates of n rows from c on, then zeros, in strips (n, strip): rows that lie a power of 2 apart would
 * share cache lines. */
INLINE void NAME(lay_out)(const char *const *rows, const uint8_t *kinds, int n, ptrdiff_t c, int width, double *x,
                          const int strip, const int B) {
    for (int i = 0; i < n; i++) {
        T copy[B] ALIGNED;
        NAME(fetch)(rows[i], kinds[i], c + AHEAD * B, B);
        const T *row = NAME(read)(rows[i], kinds[i], c, width, copy, B);
        for (int s = 0; s < B; s += strip)
            UNROLL
            for (int t = 0; t < strip; t += LANES) *(vector *)(x + (ptrdiff_t)s * n + i * strip + t) = NAME(values)(row + s + t);
    }
}

/* mixed (m, B) = weights (m, n) times `width` coordinates of n rows from c on, then zeros. x: room for n * B. With shares,
 * m + 1 lists, the sum of the first list is in each line, and the others say how the lines differ. */
INLINE void NAME(mix_rows)(const char *const *rows, const uint8_t *kinds, int n, ptrdiff_t c, int width,
                           const double *weights, const share *shares, int m, T *mixed, double *x, const int B) {
    if (shares) {
        NAME(lay_out)(rows, kinds, n, c, width, x, LONG, B);
        for (int s = 0; s < B; s += LONG, x += (ptrdiff_t)n * LONG) {
            static const vector none[8];
            vector common[8], sum[8];
            const share *each = mix_shares(x, shares, none, common);
            for (int r = 0; r < m; r++) {
                each = mix_shares(x, each, common, sum);
                UNROLL
                for (int t = 0; t < LONG; t++) mixed[(ptrdiff_t)r * B + s + t] = (T)sum[t / LANES][t % LANES];
            }
        }
        return;
    }
    NAME(lay_out)(rows, kinds, n, c, width, x, STRIP, B);
    const int near = (NEAR_WEIGHTS / n / MIXED + 1) * MIXED; /* so many lines of weights stay in the second cache */
    for (int top = 0; top < m; top += near)
        for (int s = 0; s < B; s += STRIP)
            for (int r = top; r < m && r < top + near; r += MIXED) {
                const double *lines[MIXED];
                double sums[MIXED * STRIP];
                for (int k = 0; k < MIXED; k++) lines[k] = weights + (ptrdiff_t)(r + k < m ? r + k : m - 1) * n;
                mix(x + (ptrdiff_t)s * n, lines, n, sums);
                for (int k = 0; k < MIXED && r + k < m; k++)
                    for (int t = 0; t < STRIP; t++) mixed[(ptrdiff_t)(r + k) * B + s + t] = (T)sums[k * STRIP + t];
            }
}

/* The mean of each column plus a multiple of its standard deviation, by differences from the mean. */
INLINE void NAME(deviate)(const T *const *rows, int m, const program *p, double *restrict out, const int B) {
    double squares[B];
    for (int j = 0; j < B; j++) out[j] = squares[j] = 0;
    for (int i = 0; i < m; i++) {
        const T *restrict row = rows[i];
        NAME(fetch)((const char *)row, NATIVE, AHEAD * B, B);
        for (int j = 0; j < B; j++) out[j] += row[j];
    }
    for (int j = 0; j < B; j++) out[j] /= m;
    for (int i = 0; i < m; i++) {
        const T *restrict row = rows[i];
        for (int j = 0; j < B; j++) squares[j] += (row[j] - out[j]) * (row[j] - out[j]);
    }
    for (int j = 0; j < B; j++) out[j] += p->factor * __builtin_sqrt(squares[j] / (m - p->count));
}

/* Sorts the columns of n rows that have one kind of 16 bits, as integers: a register holds twice as many of them. The ranks
 * that the program uses go to the tile as floats. keys: room for (n + PAD) * B. Returns as sort_columns. */
INLINE int NAME(sort_16_bits)(const char *const *rows, int kind, int n, ptrdiff_t c, int width, const program *p,
                              int16_t *keys, float *tile, const int B) {
    const int16_t largest = kind == BFLOAT16 ? 0x7f7f : 0x7bff;
    int16_t last[B] ALIGNED;
    for (int j = 0; j < B; j++) last[j] = largest;
    int found = 0;
    for (int r = 0; r < n; r += RUN) {
        const int count = n - r < RUN ? n - r : RUN;
        const int16_t *run[RUN + PAD];
        for (int i = 0; i < count; i++) {
            run[i] = (const int16_t *)rows[r + i] + c;
            if (width == B) continue;
            copy_padded((const char *)run[i], NATIVE, keys + (ptrdiff_t)(r + i) * B, width, B, 2);
            run[i] = keys + (ptrdiff_t)(r + i) * B;
        }
        run[count] = last;
        found |= sort_run_i16(run, count, keys + (ptrdiff_t)r * B, B) > largest;
    }
    merge_i16(keys, p, B);
    const int all = p->mode == NEAREST_MEAN;
    for (ptrdiff_t r = all ? 0 : p->low; r < (all ? n : p->high); r++) {
        for (int j = 0; j < B; j++) last[j] = KEY(keys[r * B + j]);
        widen((const uint16_t *)last, kind, tile + r * B, B);
    }
    return found;
}

/* One pass over n rows, to one row. weights: (m, n); shares: see mix_rows. Without weights the rows are ranked as they are
 * if m = n, and minus the last one if m = n - 1; then bad, (m,), is added to. */
int NAME(byzflow_pass)(const char *const *table, const ptrdiff_t *lengths, const uint8_t *kinds, int n, ptrdiff_t start,
                       ptrdiff_t stop, const double *weights, const share *shares, int m, const program *p,
                       char *const *out, int out_kind, uint8_t *bad) {
    enum { B = 64 };
    int plain = !weights && m == n; /* the rows are ranked as they are, and have one kind */
    for (int i = 1; i < n; i++) plain &= kinds[i] == kinds[0];
    const int as_keys = plain && IS_16_BITS(kinds[0]) && p->mode != DEVIATED, in_place = plain && !IS_16_BITS(kinds[0]);
    const ptrdiff_t mixed = weights || as_keys ? (ptrdiff_t)n * B : 0; /* the keys take less room */
    double *x = room((size_t)mixed * sizeof(double) + (size_t)(m + PAD) * (B * sizeof(T) + sizeof(T *)));
    if (!x) return NO_MEMORY;
    T *tile = (T *)(x + mixed), largest[B];
    const T **ranked = (const T **)(tile + (ptrdiff_t)(m + PAD) * B);
    for (int j = 0; j < B; j++) largest[j] = LARGEST;
    for (int r = 0; r < m + PAD; r++) ranked[r] = r < m ? tile + (ptrdiff_t)r * B : largest;
    for (span s = first_span(lengths, start, stop, B); s.width; s = next_span(s, B)) {
        const char *const *rows = table + s.array * n;
        const ptrdiff_t c = s.c;
        const int width = (int)s.width;
        double result[B] ALIGNED;
        T values[B] ALIGNED, last[B] ALIGNED;
        const T *origin = weights || m == n ? NULL : NAME(read_less)(rows[m], kinds[m], NULL, c, width, last, B);
        if (weights) NAME(mix_rows)(rows, kinds, n, c, width, weights, shares, m, tile, x, B);
        else if (in_place && width == B)
            for (int i = 0; i < m; i++) ranked[i] = (const T *)rows[i] + c;
        else if (!as_keys)
            for (int i = 0; i < m; i++) ranked[i] = NAME(read_less)(rows[i], kinds[i], origin, c, width, tile + (ptrdiff_t)i * B, B);
        int found = 0;
        if (p->mode == DEVIATED) {
            NAME(deviate)(ranked, m, p, result, B);
            for (int j = 0; j < width; j++) found |= !(__builtin_fabs(result[j]) < __builtin_inf());
        } else {
            if (as_keys) found = NAME(sort_16_bits)(rows, kinds[0], n, c, width, p, (int16_t *)x, (float *)tile, B);
            else {
                for (int r = 0; r < m; r += RUN)
                    found |= NAME(sort_run)(ranked + r, m - r < RUN ? m - r : RUN, tile + (ptrdiff_t)r * B, B);
                NAME(merge)(tile, p, B);
            }
            NAME(reduce)(tile, m, p, result, B);
        }
        if (found && !weights)
            for (int i = 0; i < m; i++) bad[i] |= NAME(infinite)(NAME(read_less)(rows[i], kinds[i], origin, c, width, values, B), B);
        T *target = width == B && !IS_16_BITS(out_kind) ? (T *)out[s.array] + c : values;
        for (int j = 0; j < B; j++) target[j] = (T)result[j];
        if (target != values) NAME(fetch)(out[s.array], NATIVE, c + AHEAD * B, B);
        if (target == values) NAME(write)(values, out[s.array], out_kind, c, width, B);
    }
    free(x);
    return 0;
}

/* row = source - reference, in double, with zeros from `width` to `full`; either may be NULL, for zeros. */
INLINE void NAME(centre)(const T *restrict source, const double *restrict reference, double *restrict row, int width,
                         int full) {
    if (source && reference) {
        int j = 0;
        for (; j + LONG <= width; j += LONG)
            UNROLL
            for (int t = 0; t < LONG; t += LANES)
                *(vector *)(row + j + t) = NAME(values)(source + j + t) - *(const vector *)(reference + j + t);
        for (; j < width; j++) row[j] = NAME(value)(source[j]) - reference[j];
    } else if (source)
        for (int j = 0; j < width; j++) row[j] = NAME(value)(source[j]);
    else
        for (int j = 0; j < width; j++) row[j] = reference ? -reference[j] : 0;
    for (int j = width; j < full; j++) row[j] = 0;
}

/* The squared distance of `width` coordinates to a reference; to the origin if that is NULL. */
INLINE double NAME(distance)(const void *row, int kind, const double *restrict reference, ptrdiff_t width) {
    enum { AT_ONCE = 4 * LANES };
    T copy[AT_ONCE] ALIGNED;
    vector sum[4];
    UNROLL
    for (int v = 0; v < 4; v++) sum[v] = (vector){0}; /* after a memset, gcc keeps the sums in memory */
    const ptrdiff_t whole = width / AT_ONCE * AT_ONCE;
    for (ptrdiff_t c = 0; c < whole; c += AT_ONCE) {
        const T *x = NAME(read)(row, kind, c, AT_ONCE, copy, AT_ONCE);
        for (int v = 0; v < 4; v++) {
            vector y = NAME(values)(x + v * LANES);
            if (reference) y -= *(const vector *)(reference + c + v * LANES);
            sum[v] += y * y;
        }
    }
    double rest[AT_ONCE];
    const int left = (int)(width - whole);
    NAME(centre)(NAME(read)(row, kind, whole, left, copy, left), reference ? reference + whole : NULL, rest, left, AT_ONCE);
    for (int v = 0; v < 4; v++) {
        const vector y = *(const vector *)(rest + v * LANES);
        sum[v] += y * y;
    }
    const vector all = (sum[0] + sum[1]) + (sum[2] + sum[3]);
    double total = 0;
    for (int t = 0; t < LANES; t++) total += all[t];
    return total;
}

/* The squared norm of `width` coordinates; not finite if one of them is not. */
INLINE double NAME(square)(const T *restrict row, int kind, ptrdiff_t width) {
#ifdef DOUBLE /* an Inf was saturated; a float's square is finite in double */
    double total = 0;
    for (ptrdiff_t c = 0; c < width; c += 1024) {
        const int here = width - c < 1024 ? (int)(width - c) : 1024;
        if (NAME(infinite)(row + c, here)) return __builtin_inf();
        total += NAME(distance)(row + c, kind, NULL, here);
    }
    return total;
#else
    return NAME(distance)(row, kind, NULL, width);
#endif
}

/* Adds to squares (n,) the squared norms of n rows; bad: (n,), added to. */
void NAME(byzflow_norms)(const char *const *table, const ptrdiff_t *lengths, const uint8_t *kinds, int n, ptrdiff_t start,
                         ptrdiff_t stop, double *squares, uint8_t *bad) {
    for (span s = first_span(lengths, start, stop, stop); s.width; s = next_span(s, stop)) {
        const char *const *rows = table + s.array * n;
        for (int i = 0; i < n; i++) {
            if (i + 1 < n) NAME(fetch)(rows[i + 1], kinds[i + 1], s.c, s.width < 1024 ? (int)s.width : 1024);
            const T *row = (const T *)(rows[i] + s.c * BYTES(kinds[i]));
            const double square = IS_16_BITS(kinds[i]) ? NAME(square)(row, kinds[i], s.width) : NAME(square)(row, NATIVE, s.width);
            squares[i] += square;
            bad[i] |= !(square < __builtin_inf());
        }
    }
}

/* The squared norm to a few digits, which are enough to put rows in order, at half the work; not finite if one of the
 * coordinates is not. A row of 16 bits is widened into `wide` on the way. */
INLINE double NAME(rough_square)(const char *row, const int kind, int width, T *wide) {
    const T *x = IS_16_BITS(kind) ? wide : (const T *)row;
#ifndef DOUBLE
    typedef float floats __attribute__((vector_size(8 * LANES), aligned(4), may_alias));
    floats sum[4];
    UNROLL
    for (int v = 0; v < 4; v++) sum[v] = (floats){0};
    const int whole = width / (8 * LANES) * (8 * LANES);
    for (int j = 0; j < whole; j += 8 * LANES) {
        if (kind) widen((const uint16_t *)row + j, kind, wide + j, 8 * LANES);
        UNROLL
        for (int v = 0; v < 4; v++) {
            const floats y = *(const floats *)(x + j + 2 * LANES * v);
            sum[v] += y * y;
        }
    }
    if (kind && whole < width) copy_padded(row + 2 * whole, kind, wide + whole, width - whole, width - whole, sizeof(T));
    const floats all = (sum[0] + sum[1]) + (sum[2] + sum[3]);
    const double total = sum_lanes(NAME(values)((const T *)&all) + NAME(values)((const T *)&all + LANES));
    if (total > 1e-20 && total < 1e38) return whole == width ? total : total + NAME(square)(x + whole, NATIVE, width - whole);
#endif
    return NAME(square)(x, NATIVE, width); /* in float it may have overflowed, or vanished */
}

/* The block on the diagonal, for k <= l. It also writes its HIGH rows of the tile: the sources minus the reference. So the
 * units that convert and store work while those that multiply do. The rows below them must be in the tile. */
INLINE void NAME(centre_block)(const T *const *sources, const double *reference, double *a, int width, double *total,
                               stream *later) {
    const T *rows[HIGH];
    vector sum[SUMS];
    for (int k = 0; k < HIGH; k++) rows[k] = sources[k];
    UNROLL
    for (int i = 0; i < SUMS; i++) sum[i] = (vector){0};
    int j = 0;
    do {
        fetch_later(later);
        const vector centre = *(const vector *)(reference + j);
        vector x[WIDE];
        UNROLL
        for (int k = 0; k < HIGH; k++) x[k] = NAME(values)(rows[k] + j) - centre;
        for (int l = HIGH; l < WIDE; l++) x[l] = *(const vector *)(a + l * APART + j);
        UNROLL
        for (int k = 0; k < HIGH; k++) {
            *(vector *)(a + k * APART + j) = x[k];
            UNROLL
            for (int l = k; l < WIDE; l++) sum[k * WIDE + l] += x[k] * x[l];
        }
    } while ((j += LANES) < width);
    add_lanes(sum, total);
}

/* Gives two more rows of the span `next` to a block, or nothing to fetch if all n have been given. */
INLINE stream *NAME(take_later)(const char *const *rows, const uint8_t *kinds, int n, span next, int *taken, stream *later) {
    for (int k = 0; k < 2; k++) {
        const int i = *taken < n ? (*taken)++ : n - 1;
        later[k] = (stream){rows[i] + next.c * BYTES(kinds[i]), LANES * BYTES(kinds[i])};
    }
    return later;
}

/* Adds to sums (2,) the magnitudes and the fourth powers of `full` coordinates minus an origin, a multiple of LANES. */
INLINE void NAME(add_powers)(const T *x, const T *origin, int full, double *sums) {
    vector first = {0}, fourth = {0};
    int is_summed = 0;
#ifndef DOUBLE
    typedef float floats __attribute__((vector_size(8 * LANES), aligned(4), may_alias));
    typedef uint32_t bits __attribute__((vector_size(8 * LANES)));
    if (full % (4 * LANES) == 0) {
        floats firsts[2] = {{0}, {0}}, fourths[2] = {{0}, {0}};
        for (int j = 0; j < full; j += 4 * LANES)
            UNROLL
            for (int v = 0; v < 2; v++) {
                const floats y = *(const floats *)(x + j + 2 * LANES * v) - *(const floats *)(origin + j + 2 * LANES * v);
                const floats square = y * y + 1e-18f; /* a subnormal fourth power would take a hundred times as long */
                firsts[v] += (floats)((bits)y & ~SIGN), fourths[v] += square * square;
            }
        const floats all[2] = {firsts[0] + firsts[1], fourths[0] + fourths[1]};
        first = NAME(values)((const T *)all) + NAME(values)((const T *)all + LANES);
        fourth = NAME(values)((const T *)(all + 1)) + NAME(values)((const T *)(all + 1) + LANES);
        const double total = sum_lanes(fourth);
        is_summed = total > 1e-20 && total < 1e38; /* else float has too small a range */
    }
#endif
    if (!is_summed) first = fourth = (vector){0};
    for (int j = 0; !is_summed && j < full; j += LANES) {
        typedef uint64_t wide_bits __attribute__((vector_size(8 * LANES)));
        const vector y = NAME(values)(x + j) - NAME(values)(origin + j), square = y * y;
        first += (vector)((wide_bits)y << 1 >> 1), fourth += square * square;
    }
    sums[0] += sum_lanes(first), sums[1] += sum_lanes(fourth);
}

/* inner (n + 1, n + 1) = the inner products of n rows and the origin. Each tile is centred on a row of median norm there.
 * This row is 0 then, and the origin takes its place. Only the first `judged` rows may be it, and are tested; bad:
 * (judged,), added to. Unless `powers` is NULL, the sums of add_powers are added to it, (judged, 2): of these rows, minus the
 * last row if that is not one of them. */
int NAME(byzflow_measure)(const char *const *table, const ptrdiff_t *lengths, const uint8_t *kinds, int n, ptrdiff_t start,
                          ptrdiff_t stop, int judged, double *inner, uint8_t *bad, double *powers) {
    enum { NEAR = 96, MOST = 256 };
    static const T zeros[MOST] ALIGNED;
    const int C = n < 200 ? MOST : MOST / 2; /* the rows of one group of blocks stay in the first cache */
    const ptrdiff_t points = n + HIGH + WIDE, across = points / WIDE; /* with those that fill blocks up; blocks in a line */
    const ptrdiff_t sums = (n / HIGH + 1) * across * SUMS, doubles = (points + 1) * APART + sums + 2 * n + 1;
    T *copies = room((size_t)n * COPIES_APART * sizeof(T) + (size_t)doubles * sizeof(double) + (size_t)points * sizeof(T *));
    if (!copies) return NO_MEMORY;
    double *tile = (double *)(copies + (ptrdiff_t)n * COPIES_APART), *reference = tile + points * APART;
    double *g = reference + APART, *origin = g + sums, *norms = origin + n + 1;
    const T **sources = (const T **)(norms + n);
    memset(tile + (ptrdiff_t)n * APART, 0, (size_t)(points - n) * APART * sizeof(double));
    memset(origin, 0, (size_t)(n + 1) * sizeof(double));
    for (int i = 0; i < n; i += HIGH) /* the other half of g is never touched, and takes no memory */
        memset(g + place(i, i, across), 0, (size_t)(n - i + WIDE - 1) / WIDE * SUMS * sizeof(double));
    for (int i = n; i < points; i++) sources[i] = zeros;
    int own = -1; /* the row in whose place the products of the origin are summed */
    for (span s = first_span(lengths, start, stop, C), next; s.width; s = next) {
        next = next_span(s, C);
        const char *const *rows = table + s.array * n, *const *ahead = table + next.array * n;
        const int width = (int)s.width, full = (width + LANES - 1) / LANES * LANES;
        for (int i = 0; i < n; i++) {
            T *copy = copies + (ptrdiff_t)i * COPIES_APART;
            const char *row = rows[i] + s.c * BYTES(kinds[i]);
            if (!IS_16_BITS(kinds[i])) norms[i] = NAME(rough_square)(row, NATIVE, width, copy);
            else if (kinds[i] == BFLOAT16) norms[i] = NAME(rough_square)(row, BFLOAT16, width, copy);
            else norms[i] = NAME(rough_square)(row, FLOAT16, width, copy);
            if (width < full) copy_padded(row, IS_16_BITS(kinds[i]), copy, width, full, sizeof(T));
            sources[i] = width < full || IS_16_BITS(kinds[i]) ? copy : (const T *)row;
            /* 0 * inf is NaN: a row that is not finite is at the origin here */
            if (i < judged && !(norms[i] < __builtin_inf())) bad[i] = 1, sources[i] = zeros;
        }
        for (int i = 0; powers && i < judged; i++)
            NAME(add_powers)(sources[i], judged < n ? sources[n - 1] : zeros, full, powers + 2 * i);
        const int chosen = median_row(norms, judged);
        const T *middle = chosen < 0 ? zeros : sources[chosen];
        for (int j = 0; j < full; j += LANES) *(vector *)(reference + j) = NAME(values)(middle + j);
        if (chosen >= 0) sources[chosen] = zeros;
        if (chosen != own) {
            exchange(g, across, own, n, origin);
            exchange(g, across, own = chosen, n, origin);
        }
        stream later[2];
        int taken = 0; /* rows of the next tile that are fetched */
#define LATER NAME(take_later)(ahead, kinds, n, next, &taken, later)
        for (int i = (n - 1) / HIGH * HIGH; i >= 0; i -= HIGH)
            NAME(centre_block)(sources + i, reference, tile + i * APART, full, g + place(i, i, across), LATER);
        for (int near = 0; near < n; near += NEAR) /* so many rows stay in the second cache */
            for (int group = 0; group + near < n; group += 2 * HIGH) /* and so many in the first */
                for (int t = near ? near : WIDE; t < near + NEAR && group + t < n; t += WIDE)
                    for (int i = group; i < group + 2 * HIGH && i + t < n; i += HIGH) {
                        const double *a = tile + i * APART, *b = a + t * APART;
                        double *total = g + place(i, i + t, across);
                        const int left = n - i - t;
                        if (left > 2 * HIGH) /* the sums of the next group */
                            for (int k = 0; k < SUMS; k += 8) __builtin_prefetch(total + 2 * across * SUMS + k, 1, 2);
                        if (left == 1) block(a, b, 1, full, total, LATER);
                        else if (left == 2) block(a, b, 2, full, total, LATER);
                        else if (left == 3) block(a, b, 3, full, total, LATER);
                        else if (taken < n) block(a, b, WIDE, full, total, LATER);
                        else block(a, b, WIDE, full, total, NULL);
                    }
#undef LATER
        for (; taken < n; taken++) NAME(fetch)(ahead[taken], kinds[taken], next.c, C);
    }
    exchange(g, across, own, n, origin);
    copy_symmetric(g, across, n, inner);
    for (int i = 0; i <= n; i++) inner[i * (ptrdiff_t)(n + 1) + n] = inner[n * (ptrdiff_t)(n + 1) + i] = origin[i];
    free(copies);
    return 0;
}

int NAME(byzflow_gram)(const char *const *table, const ptrdiff_t *lengths, const uint8_t *kinds, int n, ptrdiff_t start,
                       ptrdiff_t stop, int judged, double *inner, uint8_t *bad) {
    return NAME(byzflow_measure)(table, lengths, kinds, n, start, stop, judged, inner, bad, NULL);
}

/* inner (problems, n + 1, n + 1): of finite rows (problems, n) of d coordinates. */
int NAME(byzflow_grams)(const char *const *rows, const uint8_t *kinds, ptrdiff_t problems, int n, ptrdiff_t d, double *inner) {
    uint8_t *bad = room((size_t)n);
    int code = bad ? 0 : NO_MEMORY;
    for (; !code && problems--; rows += n, inner += (ptrdiff_t)(n + 1) * (n + 1))
        code = NAME(byzflow_gram)(rows, &d, kinds, n, 0, d, n, inner, bad);
    free(bad);
    return code;
}

/* squares (problems, n): squared distances of the rows (problems, n) to row `own` of their problem, to the origin if -1. */
int NAME(byzflow_squares)(const char *const *rows, const uint8_t *kinds, ptrdiff_t problems, int n, ptrdiff_t d, int own,
                          double *squares) {
    enum { C = 256 };
    double reference[C] ALIGNED;
    T copy[C] ALIGNED;
    for (; problems--; rows += n, squares += n) {
        for (int i = 0; i < n; i++) squares[i] = 0;
        for (ptrdiff_t c = 0; c < d; c += C) {
            const int width = d - c < C ? (int)(d - c) : C;
            if (own >= 0) NAME(centre)(NAME(read)(rows[own], kinds[own], c, width, copy, width), NULL, reference, width, width);
            for (int i = 0; i < n; i++) {
                if (c + C < d) NAME(fetch)(rows[i], kinds[i], c + C, C);
                else if (problems) NAME(fetch)(rows[n + i], kinds[i], 0, C);
                if (i != own)
                    squares[i] += NAME(distance)(rows[i] + c * BYTES(kinds[i]), kinds[i], own < 0 ? NULL : reference, width);
            }
        }
    }
    return 0;
}

/* sum (LONG,) += weight * `width` coordinates of a row, from c on. copy: room for LONG. */
INLINE void NAME(add)(const char *row, int kind, ptrdiff_t c, int width, double weight, T *copy, vector *sum) {
    NAME(fetch)(row, kind, c + FAR, LONG);
#if defined(__AVX512F__)
    if (IS_16_BITS(kind) && width == LONG) {
        UNROLL
        for (int v = 0; v < 8; v++) sum[v] += weight * (vector)_mm512_cvtps_pd(widen_8((const uint16_t *)row + c + v * LANES, kind));
        return;
    }
#endif
    const T *x = NAME(read)(row, kind, c, width, copy, LONG);
    UNROLL
    for (int v = 0; v < 8; v++) sum[v] += weight * NAME(values)(x + v * LANES);
}

/* out = the sum of a span of `count` rows times their weights; a lone row of weight 1 is copied. Returns as byzflow_combine. */
INLINE int NAME(combine_one)(const char *const *rows, const uint8_t *kinds, const share *shares, int count, span s,
                             char *out, int out_kind) {
    enum { GROUP = 12 }; /* rows that are read side by side: the processor fetches no more streams ahead */
    vector sums[COMBINED / LANES] ALIGNED;
    const int is_picked = count == 1 && shares->weight == 1;
    if (is_picked && !IS_16_BITS(kinds[shares->row] | out_kind)) { /* a long copy does not read the memory that it fills */
        memcpy((T *)out + s.c, (const T *)rows[shares->row] + s.c, (size_t)s.width * sizeof(T));
        return NAME(infinite)((const T *)rows[shares->row] + s.c, (int)s.width);
    }
    int odd = 0;
    for (int first = 0; first < count || !first; first += GROUP) {
        const int size = count - first < GROUP ? count - first : GROUP;
        const share *group = shares + first;
        const char *starts[GROUP];
        int in_place = 1;
        for (int i = 0; i < size; i++) starts[i] = rows[group[i].row], in_place &= !IS_16_BITS(kinds[group[i].row]);
        for (int t = 0; t < s.width; t += LONG) {
            const int width = s.width - t < LONG ? (int)s.width - t : LONG;
            const ptrdiff_t c = s.c + t;
            T copy[LONG] ALIGNED;
            vector sum[8];
            UNROLL
            for (int v = 0; v < 8; v++) sum[v] = first ? sums[t / LANES + v] : (vector){0};
            if (in_place && width == LONG)
                for (int i = 0; i < size; i++) NAME(add)(starts[i], NATIVE, c, LONG, group[i].weight, copy, sum);
            else
                for (int i = 0; i < size; i++) {
                    const int kind = IS_16_BITS(kinds[group[i].row]);
                    if (kind == BFLOAT16 && width == LONG) NAME(add)(starts[i], BFLOAT16, c, LONG, group[i].weight, copy, sum);
                    else if (kind && width == LONG) NAME(add)(starts[i], FLOAT16, c, LONG, group[i].weight, copy, sum);
                    else NAME(add)(starts[i], kind, c, width, group[i].weight, copy, sum);
                }
            if (first + GROUP < count) {
                UNROLL
                for (int v = 0; v < 8; v++) sums[t / LANES + v] = sum[v];
                continue;
            }
            UNROLL
            for (int v = 0; v < 8; v++)
                for (int k = 0; k < LANES; k++) copy[v * LANES + k] = (T)sum[v][k];
            const T *values = is_picked ? NAME(read)(rows[shares->row], kinds[shares->row], c, width, copy, LONG) : copy;
            odd |= NAME(infinite)(values, LONG);
            NAME(write)(values, out, out_kind, c, width, LONG);
        }
    }
    return odd;
}

/* out (m rows) = weights (m, n) times n rows. 1 if the answer holds NaN or Inf. Where few weights are not 0, only those
 * are worked through, and a row that is not finite touches only the answers that it has a share in. */
int NAME(byzflow_combine)(const char *const *table, const ptrdiff_t *lengths, const uint8_t *kinds, int n, ptrdiff_t start,
                          ptrdiff_t stop, const double *weights, const share *shares, int m, char *const *out, int out_kind) {
    enum { B = 64 };
    int odd = 0;
    ptrdiff_t used = 0;
    for (ptrdiff_t i = 0; i < (ptrdiff_t)m * n; i++) used += weights[i] != 0;
    const int dense = m > 1 && used * SPARSE > (ptrdiff_t)m * n;
    double *x = room((size_t)n * (dense ? B * sizeof(double) : sizeof(share)) + (size_t)m * B * sizeof(T));
    if (!x) return NO_MEMORY;
    if (!dense) {
        share *each = (share *)x;
        for (int r = 0; r < m; r++, weights += n) {
            int count = 0;
            for (int i = 0; i < n; i++)
                if (weights[i] != 0) each[count++] = (share){i, weights[i]};
            for (span s = first_span(lengths, start, stop, COMBINED); s.width; s = next_span(s, COMBINED))
                odd |= NAME(combine_one)(table + s.array * n, kinds, each, count, s, out[s.array * m + r], out_kind);
        }
        free(x);
        return odd;
    }
    T *mixed = (T *)(x + (ptrdiff_t)n * B);
    for (span s = first_span(lengths, start, stop, B); s.width; s = next_span(s, B)) {
        char *const *answers = out + s.array * m;
        for (int r = 0; r < m; r++)
            for (int byte = 0; byte < B * BYTES(out_kind); byte += 64)
                __builtin_prefetch(answers[r] + (s.left >= 2 * B ? s.c + B : s.c) * BYTES(out_kind) + byte, 1, 2);
        NAME(mix_rows)(table + s.array * n, kinds, n, s.c, (int)s.width, weights, shares, m, mixed, x, B);
        for (int r = 0; r < m; r++) {
            NAME(write)(mixed + (ptrdiff_t)r * B, answers[r], out_kind, s.c, (int)s.width, B);
            odd |= NAME(infinite)(mixed + (ptrdiff_t)r * B, (int)s.width);
        }
    }
    free(x);
    return odd;
}

/* out (problems, m, d) = weights (problems, m, n) times rows (problems, n), stored as they are. */
int NAME(byzflow_combines)(const char *const *rows, const uint8_t *kinds, ptrdiff_t problems, int n, ptrdiff_t d,
                           const double *weights, int m, char *out) {
    char **answers = room((size_t)m * sizeof *answers);
    int code = answers ? 0 : NO_MEMORY;
    for (; code >= 0 && problems--; rows += n, weights += (ptrdiff_t)m * n) {
        for (int r = 0; r < m; r++, out += d * BYTES(kinds[0])) answers[r] = out;
        code = NAME(byzflow_combine)(rows, &d, kinds, n, 0, d, weights, NULL, m, answers, kinds[0]);
    }
    free(answers);
    return code < 0 ? code : 0;
}

#include "clamping.h"
#include "array_passes.h"

#undef IS_16_BITS
#undef BYTES
#endif
