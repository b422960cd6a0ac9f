/* A weighted sum of rows whose values are cut to fences: see clamping.py. kernels.c includes this for float and double. */

/* cut = B values of a row, each between its fences. */
INLINE void NAME(cut_row)(const T *restrict row, const T *lower, const T *upper, T *restrict cut, const int B) {
    LANE_BY_LANE
    for (int j = 0; j < B; j++) {
        const T x = row[j], least = lower[j], most = upper[j], raised = x < least ? least : x;
        cut[j] = most < raised ? most : raised;
    }
}

/* Returns B values of a row times its scale: where they lie, if that changes nothing, or else in `copy`. */
INLINE const T *NAME(scale_row)(const T *x, double scale, T *copy, const int B) {
    if (scale == 1 && sizeof(T) < sizeof(double)) return x;
    if (scale == 0) return memset(copy, 0, B * sizeof(T)); /* the row may hold NaN or Inf */
    LANE_BY_LANE
    for (int j = 0; j < B; j++) copy[j] = (T)(scale * NAME(value)(x[j]));
    return copy;
}

/* Adds to audit, (2, LANES): the product of a scaled row with its cut form, and the squared distance of the row to the result. */
INLINE void NAME(audit_row)(const T *row, const T *scaled, const T *cut, const vector *result, vector *audit, const int B) {
    vector product = {0}, square = {0};
    UNROLL
    for (int t = 0; t < B; t += LANES) {
        const vector difference = NAME(values)(row + t) - result[t / LANES];
        product += NAME(values)(scaled + t) * NAME(values)(cut + t);
        square += difference * difference;
    }
    audit[0] += product, audit[1] += square;
}

/* One pass over m rows, to one row. If n = m + 1, they are taken minus the last one. The program ranks the middle values.
 * Unless `audit` is NULL, the two sums of audit_row are added to it, (m, 2). */
int NAME(byzflow_clamp)(const char *const *table, const ptrdiff_t *lengths, const uint8_t *kinds, int n, ptrdiff_t start,
                        ptrdiff_t stop, int m, const program *p, const clamping *rule, char *const *out, int out_kind,
                        double *audit) {
    enum { B = 64 };
    const ptrdiff_t area = (ptrdiff_t)(m + PAD) * B;
    T *tile = room(3 * (size_t)area * sizeof(T) + 2 * (size_t)m * sizeof(vector) + 2 * (size_t)(m + PAD) * sizeof(T *));
    if (!tile) return NO_MEMORY;
    T *read_copies = tile + area, *scaled_copies = read_copies + area, largest[B];
    vector *audits = (vector *)(scaled_copies + area);
    const T **read = (const T **)(audits + 2 * m), **scaled = read + m + PAD;
    const T margin = (T)rule->margin, slack = rule->slack < LARGEST ? (T)rule->slack : LARGEST;
    memset(audits, 0, 2 * (size_t)m * sizeof(vector));
    for (int j = 0; j < B; j++) largest[j] = LARGEST;
    for (int r = m; r < m + PAD; r++) scaled[r] = largest;
    for (span s = first_span(lengths, start, stop, B); s.width; s = next_span(s, B)) {
        const char *const *rows = table + s.array * n;
        const int width = (int)s.width;
        T last[B] ALIGNED, lower[B] ALIGNED, upper[B] ALIGNED, values[B] ALIGNED;
        const T *origin = m == n ? NULL : NAME(read_less)(rows[m], kinds[m], NULL, s.c, width, last, B);
        if (origin) NAME(fetch)(rows[m], kinds[m], s.c + 2 * AHEAD * B, B);
        for (int i = 0; i < m; i++) {
            read[i] = NAME(read_less)(rows[i], kinds[i], origin, s.c, width, read_copies + (ptrdiff_t)i * B, B);
            scaled[i] = NAME(scale_row)(read[i], rule->scales[i], scaled_copies + (ptrdiff_t)i * B, B);
            if (scaled[i] != read[i]) NAME(fetch)(rows[i], kinds[i], s.c + AHEAD * B, B);
        }
        for (int r = 0; r < m; r += RUN) NAME(sort_run)(scaled + r, m - r < RUN ? m - r : RUN, tile + (ptrdiff_t)r * B, B);
        NAME(merge)(tile, p, B);
        const T *low = tile + (ptrdiff_t)p->low * B, *high = tile + (ptrdiff_t)(p->high - 1) * B;
        for (int j = 0; j < B; j++) {
            const T room_beyond = margin * (high[j] - low[j]) + slack;
            lower[j] = low[j] - room_beyond, upper[j] = high[j] + room_beyond;
        }
        for (int i = 0; i < m; i++) NAME(cut_row)(scaled[i], lower, upper, tile + (ptrdiff_t)i * B, B);
        vector result[B / LANES];
        for (int c = 0; c < B; c += LONG) {
            vector sum[8];
            UNROLL
            for (int v = 0; v < 8; v++) sum[v] = (vector){0};
            for (int i = 0; i < m; i++)
                UNROLL
                for (int v = 0; v < 8; v++) sum[v] += rule->weights[i] * (vector){EACH(AT, tile + (ptrdiff_t)i * B + c + v * LANES)};
            UNROLL
            for (int v = 0; v < 8; v++) result[c / LANES + v] = sum[v];
        }
        for (int i = 0; audit && i < m; i++)
            NAME(audit_row)(read[i], scaled[i], tile + (ptrdiff_t)i * B, result, audits + 2 * i, B);
        for (int j = 0; j < B; j++) values[j] = (T)result[j / LANES][j % LANES];
        NAME(write)(values, out[s.array], out_kind, s.c, width, B);
        NAME(fetch)(out[s.array], out_kind, s.c + AHEAD * B, B);
    }
    for (int i = 0; audit && i < 2 * m; i++)
        for (int t = 0; t < LANES; t++) audit[i] += audits[i][t];
    free(tile);
    return 0;
}
