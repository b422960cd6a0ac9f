/* The passes of array_passes.py. kernels.c includes this for float and double.
 *
 * Each reads m rows. If n = m + 1, they are taken minus the last one. */

#ifndef STRETCH
#define STRETCH 512 /* coordinates of a row that are read at a time */
#define SHORT_STRETCH 128 /* for a pass that waits for memory, so that all its rows are fetched at once */
#define PADDED(width) (((width) + 31) / 32 * 32)
#endif

/* As read_less, without its requests to memory: the processor fetches long stretches by itself. */
INLINE const T *NAME(read_update)(const char *row, int kind, const T *origin, ptrdiff_t c, int width, T *copy) {
    const T *x = NAME(read)(row, kind, c, width, copy, PADDED(width));
    if (!origin) return x;
    LANE_BY_LANE
    for (int j = 0; j < PADDED(width); j++) copy[j] = x[j] - origin[j];
    return copy;
}

/* Adds to norms, (arrays, m, 3): the sum of magnitudes, the sum of squares, and the largest magnitude. NaN counts as Inf. */
int NAME(byzflow_array_norms)(const char *const *table, const ptrdiff_t *lengths, const uint8_t *kinds, int n,
                              ptrdiff_t start, ptrdiff_t stop, int m, double *norms) {
    T last[STRETCH] ALIGNED, copy[STRETCH] ALIGNED, sizes[STRETCH] ALIGNED;
    for (span s = first_span(lengths, start, stop, STRETCH); s.width; s = next_span(s, STRETCH)) {
        const char *const *rows = table + s.array * n;
        const int width = (int)s.width, padded = PADDED(width);
        const T *origin = m == n ? NULL : NAME(read)(rows[m], kinds[m], s.c, width, last, padded);
        for (int i = 0; i < m; i++) {
            const T *x = NAME(read_update)(rows[i], kinds[i], origin, s.c, width, copy);
            BITS largest = 0;
            LANE_BY_LANE
            for (int j = 0; j < padded; j++) {
                BITS bits;
                memcpy(&bits, x + j, sizeof bits);
                bits &= ~SIGN;
                largest = bits > largest ? bits : largest;
                memcpy(sizes + j, &bits, sizeof bits);
            }
            vector sums[4] = {{0}}, squares[4] = {{0}};
            for (int j = 0; j < padded; j += 4 * LANES) {
                NAME(fetch)(rows[i], kinds[i], s.c + STRETCH + j, 4 * LANES);
                UNROLL
                for (int v = 0; v < 4; v++) {
                    const vector size = NAME(values)(sizes + j + v * LANES);
                    sums[v] += size, squares[v] += size * size;
                }
            }
            T peak;
            largest = largest > EXPONENT ? EXPONENT : largest;
            memcpy(&peak, &largest, sizeof peak);
            double *out = norms + 3 * (s.array * m + i);
            out[0] += sum_lanes(sums[0] + sums[1] + sums[2] + sums[3]);
            out[1] += sum_lanes(squares[0] + squares[1] + squares[2] + squares[3]);
            if (peak > out[2]) out[2] = peak;
        }
    }
    return 0;
}

INLINE T NAME(read_one)(const char *row, int kind, ptrdiff_t c) {
    if (!IS_16_BITS(kind)) return ((const T *)row)[c];
    const uint16_t bits = ((const uint16_t *)row)[c];
    return kind == BFLOAT16 ? as_float((uint32_t)bits << 16) : widen_float16(bits);
}

/* out (m, k) = the coordinates positions[j] of the arrays arrays[j]. */
int NAME(byzflow_pick)(const char *const *table, const uint8_t *kinds, int n, int m, const int64_t *arrays,
                       const int64_t *positions, ptrdiff_t k, double *out) {
    for (int i = 0; i < m; i++)
        for (ptrdiff_t j = 0; j < k; j++) {
            const char *const *rows = table + arrays[j] * n;
            const T origin = m == n ? 0 : NAME(read_one)(rows[m], kinds[m], positions[j]);
            out[i * k + j] = NAME(read_one)(rows[i], kinds[i], positions[j]) - origin;
        }
    return 0;
}

/* The sum of the rows, each clipped to a limit and multiplied by a weight: `rule` is (arrays, m, 2).
 * Unless `audit` is NULL, adds to it, (m, 2): each row's product with its term, and its squared distance to the sum. */
int NAME(byzflow_clipped_sum)(const char *const *table, const ptrdiff_t *lengths, const uint8_t *kinds, int n,
                              ptrdiff_t start, ptrdiff_t stop, int m, const double *rule, char *const *out, int out_kind,
                              double *audit) {
    T last[STRETCH] ALIGNED, copy[STRETCH] ALIGNED, clipped[STRETCH] ALIGNED;
    double total[STRETCH] ALIGNED;
    for (span s = first_span(lengths, start, stop, STRETCH); s.width; s = next_span(s, STRETCH)) {
        const char *const *rows = table + s.array * n;
        const int width = (int)s.width, padded = PADDED(width);
        const T *origin = m == n ? NULL : NAME(read)(rows[m], kinds[m], s.c, width, last, padded);
        memset(total, 0, sizeof total);
        for (int i = 0; i < m; i++) {
            const double *own = rule + 2 * (s.array * m + i), weight = own[1];
            if (weight == 0) continue; /* the row may hold NaN or Inf */
            const T limit = own[0] < LARGEST ? (T)own[0] : LARGEST;
            const T *x = NAME(read_update)(rows[i], kinds[i], origin, s.c, width, copy);
            LANE_BY_LANE
            for (int j = 0; j < padded; j++) {
                const T raised = x[j] < -limit ? -limit : x[j];
                clipped[j] = limit < raised ? limit : raised;
            }
            vector products[4] = {{0}};
            for (int j = 0; j < padded; j += 4 * LANES) {
                NAME(fetch)(rows[i], kinds[i], s.c + STRETCH + j, 4 * LANES);
                if (origin) NAME(fetch)(rows[m], kinds[m], s.c + STRETCH + j, 4 * LANES);
                UNROLL
                for (int v = 0; v < 4; v++) {
                    const vector term = weight * NAME(values)(clipped + j + v * LANES);
                    *(vector *)(total + j + v * LANES) += term;
                    products[v] += term * NAME(values)(x + j + v * LANES);
                }
            }
            if (audit) audit[2 * i] += sum_lanes(products[0] + products[1] + products[2] + products[3]);
        }
        for (int i = 0; audit && i < m; i++) {
            const T *x = NAME(read_update)(rows[i], kinds[i], origin, s.c, width, copy);
            vector squares[4] = {{0}};
            for (int j = 0; j < padded; j += 4 * LANES)
                UNROLL
                for (int v = 0; v < 4; v++) {
                    const vector difference = NAME(values)(x + j + v * LANES) - *(vector *)(total + j + v * LANES);
                    squares[v] += difference * difference;
                }
            audit[2 * i + 1] += sum_lanes(squares[0] + squares[1] + squares[2] + squares[3]);
        }
        for (int j = 0; j < padded; j++) copy[j] = (T)total[j];
        NAME(write)(copy, out[s.array], out_kind, s.c, width, STRETCH);
    }
    return 0;
}

/* Rounds values as if they were stored in a row of this kind. */
INLINE void NAME(round_to_kind)(T *values, int kind) {
    uint16_t halves[SHORT_STRETCH];
    if (!IS_16_BITS(kind)) return;
    narrow((const float *)values, kind, halves, SHORT_STRETCH);
    widen(halves, kind, (float *)values, SHORT_STRETCH);
}

INLINE const T *NAME(read_ahead)(const char *row, int kind, span s, T *copy) {
    NAME(fetch)(row, kind, s.c + STRETCH, SHORT_STRETCH);
    return NAME(read)(row, kind, s.c, (int)s.width, copy, SHORT_STRETCH);
}

/* out = model + factor * (minuend - clipped sum), or model + clipped sum if `minuend` is NULL. `model` may be NULL too.
 * Both are stored like `out`. Each operation is rounded by itself, as in separate passes. */
int NAME(byzflow_candidate)(const char *const *table, const ptrdiff_t *lengths, const uint8_t *kinds, int n,
                            ptrdiff_t start, ptrdiff_t stop, int m, const double *rule, double factor,
                            const char *const *minuend, const char *const *model, char *const *out, int out_kind) {
    enum { B = SHORT_STRETCH };
    T last[B] ALIGNED = {0}, copy[B] ALIGNED, result[B] ALIGNED;
    for (span s = first_span(lengths, start, stop, B); s.width; s = next_span(s, B)) {
        const char *const *rows = table + s.array * n;
        const T *origin = m == n ? last : NAME(read_ahead)(rows[m], kinds[m], s, last);
        double total[B] ALIGNED;
        for (int j = 0; j < B; j += LANES) *(vector *)(total + j) = (vector){0};
        for (int i = 0; i < m; i++) {
            const double *own = rule + 2 * (s.array * m + i), weight = own[1];
            if (weight == 0) continue;
            const T limit = own[0] < LARGEST ? (T)own[0] : LARGEST;
            const T *x = NAME(read_ahead)(rows[i], kinds[i], s, copy);
            LANE_BY_LANE
            for (int j = 0; j < B; j++) {
                const T update = x[j] - origin[j], raised = update < -limit ? -limit : update;
                total[j] += weight * NAME(value)(limit < raised ? limit : raised);
            }
        }
        for (int j = 0; j < B; j++) result[j] = (T)total[j];
        if (minuend) {
            const T *x = NAME(read_ahead)(minuend[s.array], out_kind, s, copy);
            NAME(round_to_kind)(result, out_kind);
            for (int j = 0; j < B; j++) result[j] = x[j] - result[j];
            NAME(round_to_kind)(result, out_kind);
            for (int j = 0; j < B; j++) result[j] *= (T)factor;
        }
        if (model) {
            const T *x = NAME(read_ahead)(model[s.array], out_kind, s, copy);
            NAME(round_to_kind)(result, out_kind);
            for (int j = 0; j < B; j++) result[j] += x[j];
        }
        NAME(fetch)(out[s.array], out_kind, s.c + STRETCH, B);
        NAME(write)(result, out[s.array], out_kind, s.c, (int)s.width, B);
    }
    return 0;
}

/* Adds each row minus the last one, clipped and weighted, to a sum of its own. `sums` is (arrays, m). */
int NAME(byzflow_add_terms)(const char *const *table, const ptrdiff_t *lengths, const uint8_t *kinds, int n,
                            ptrdiff_t start, ptrdiff_t stop, int m, const double *rule, float *const *sums) {
    enum { B = 32 * STRETCH }; /* a row and its sum are two streams, which the processor fetches by itself */
    T last[B] ALIGNED, copy[B] ALIGNED;
    for (span s = first_span(lengths, start, stop, B); s.width; s = next_span(s, B)) {
        const char *const *rows = table + s.array * n;
        const int width = (int)s.width;
        const T *origin = NAME(read)(rows[m], kinds[m], s.c, width, last, width);
        for (int i = 0; i < m; i++) {
            const double *own = rule + 2 * (s.array * m + i), weight = own[1];
            if (weight == 0) continue;
            const T limit = own[0] < LARGEST ? (T)own[0] : LARGEST;
            const T *x = NAME(read)(rows[i], kinds[i], s.c, width, copy, width);
            float *sum = sums[s.array * m + i] + s.c;
            LANE_BY_LANE
            for (int j = 0; j < width; j++) {
                const T update = x[j] - origin[j], raised = update < -limit ? -limit : update;
                sum[j] += (float)(weight * (limit < raised ? limit : raised));
            }
        }
    }
    return 0;
}
