/* The direction of largest variance of weighted rows, from their inner products: see spectrum.py.
 *
 * Lanczos' iteration makes the weighted, centred Gram matrix tridiagonal. That matrix is never stored, and a product
 * with it reads half of the inner products. Of the tridiagonal matrix only the top eigenpair is computed.
 */
#include <float.h>
#include <math.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>

#define NO_MEMORY (-1)
#define STEPS_PER_CHECK 10
#define EXHAUSTED 1e-14 /* a residual below this share of the largest variance so far is rounding error */

#if defined(__AVX512F__)
#define LANES 8
#elif defined(__AVX__)
#define LANES 4
#else
#define LANES 2
#endif
#define BAND (LANES < 4 ? 4 : LANES) /* rows that are read together */
typedef double vector __attribute__((vector_size(8 * LANES), aligned(8), may_alias));
#define AT(x) (*(vector *)(x))
#define INLINE static inline __attribute__((always_inline))

typedef struct {
    ptrdiff_t n, stride;
    const double *inner, *weights;
    double *root, *centred;       /* n each */
    double *diagonal, *beside;    /* the tridiagonal matrix; `beside` is never negative */
    double *pivots, *eigenvector; /* of the tridiagonal matrix */
    double *shares;               /* of the basis in a vector */
    double *basis;                /* n + 1 rows of n; a page of it takes memory once a step writes to it */
} Problem;
#define VECTORS 7 /* of a Problem, before its basis */

INLINE double sum_lanes(vector v) {
    double sum = 0;
    for (int t = 0; t < LANES; t++) sum += v[t];
    return sum;
}

/* One order of sums, whatever the address: equal rows get equal products. */
static double dot(const double *a, const double *b, ptrdiff_t n) {
    vector sums[4] = {{0}};
    ptrdiff_t j = 0;
    for (; j + 4 * LANES <= n; j += 4 * LANES)
        for (int k = 0; k < 4; k++) sums[k] += AT(a + j + k * LANES) * AT(b + j + k * LANES);
    for (; j + LANES <= n; j += LANES) sums[0] += AT(a + j) * AT(b + j);
    double sum = sum_lanes((sums[0] + sums[1]) + (sums[2] + sums[3]));
    for (; j < n; j++) sum += a[j] * b[j];
    return sum;
}

INLINE void add_multiple(double *restrict y, double factor, const double *restrict x, ptrdiff_t n) {
    for (ptrdiff_t j = 0; j < n; j++) y[j] += factor * x[j];
}

INLINE void rescale(double *x, double factor, ptrdiff_t n) {
    for (ptrdiff_t j = 0; j < n; j++) x[j] *= factor;
}

/* y = inner x, from the lower triangle. Going `backwards` every other time starts with what is still in the cache. */
static void multiply_symmetric(const Problem *p, const double *x, double *y, int backwards) {
    const ptrdiff_t n = p->n, stride = p->stride, whole = n - n % BAND;
    memset(y, 0, n * sizeof *y);
    for (ptrdiff_t done = 0; done < whole; done += BAND) {
        const ptrdiff_t i = backwards ? whole - BAND - done : done;
        const double *band = p->inner + i * stride;
        vector sums[BAND];
        double factors[BAND];
        for (int r = 0; r < BAND; r++) sums[r] = (vector){0}, factors[r] = x[i + r];
        for (ptrdiff_t j = 0; j < i; j += LANES) {
            const vector xs = AT(x + j);
            vector ys = AT(y + j);
            for (int r = 0; r < BAND; r++) {
                vector entries = AT(band + r * stride + j);
                sums[r] += entries * xs;
                ys += entries * factors[r];
            }
            AT(y + j) = ys;
        }
        for (ptrdiff_t j = i; j < i + BAND; j += LANES)
            for (int r = 0; r < BAND; r++) sums[r] += AT(band + r * stride + j) * AT(x + j);
        for (int r = 0; r < BAND; r++) y[i + r] += sum_lanes(sums[r]);
    }
    for (ptrdiff_t i = whole; i < n; i++) {
        y[i] += dot(p->inner + i * stride, x, i + 1);
        add_multiple(y, x[i], p->inner + i * stride, i);
    }
}

/* Sets `centred` to the weights of the rows in sum_i root_i v_i (x_i - mean). */
static void centre(const Problem *p, const double *v) {
    const double sum = dot(p->root, v, p->n);
    for (ptrdiff_t i = 0; i < p->n; i++) p->centred[i] = p->root[i] * v[i] - p->weights[i] * sum;
}

/* Removes from v its shares of the first `count` rows of the basis, and returns the length that is left. */
static double orthogonalize(const Problem *p, ptrdiff_t count, double *v) {
    const ptrdiff_t n = p->n;
    double square = dot(v, v, n);
    for (int pass = 0; pass < 3; pass++) {
        const double before = square;
        for (ptrdiff_t k = 0; k < count; k++) p->shares[k] = dot(p->basis + k * n, v, n);
        for (ptrdiff_t k = count; k--;) add_multiple(v, -p->shares[k], p->basis + k * n, n);
        square = dot(v, v, n);
        if (2 * square >= before) break; /* little has cancelled, so rounding has left no share */
    }
    return sqrt(square);
}

/* Sets v to the axis of which the first `count` < n rows of the basis hold least. */
static void choose_new_axis(const Problem *p, ptrdiff_t count, double *v) {
    const ptrdiff_t n = p->n;
    ptrdiff_t least = 0;
    memset(v, 0, n * sizeof *v);
    for (ptrdiff_t k = 0; k < count; k++)
        for (ptrdiff_t i = 0; i < n; i++) v[i] += p->basis[k * n + i] * p->basis[k * n + i];
    for (ptrdiff_t i = 1; i < n; i++) least = v[i] < v[least] ? i : least;
    memset(v, 0, n * sizeof *v);
    v[least] = 1;
}

/* Factors shift - T as L D L^T, for the tridiagonal T of m rows. Returns whether the shift is above all eigenvalues. */
static int factor_shifted(const Problem *p, ptrdiff_t m, double shift) {
    double pivot = p->pivots[0] = shift - p->diagonal[0];
    for (ptrdiff_t k = 1; k < m && pivot > 0; k++)
        pivot = p->pivots[k] = shift - p->diagonal[k] - p->beside[k - 1] * p->beside[k - 1] / pivot;
    return pivot > 0;
}

/* Returns the top eigenvalue of the tridiagonal matrix of m rows, by bisection, and sets `eigenvector`, by inverse
 * iteration. No entry beside the diagonal is negative, so none of that vector is: a start of ones cannot miss it. */
static double solve_tridiagonal(const Problem *p, ptrdiff_t m) {
    double low = 0, size = 0, *const y = p->eigenvector;
    for (ptrdiff_t k = 0; k < m; k++) {
        const double reach = fabs(p->diagonal[k]) + (k ? p->beside[k - 1] : 0) + (k + 1 < m ? p->beside[k] : 0);
        if (p->diagonal[k] > low) low = p->diagonal[k];
        if (reach > size) size = reach;
        y[k] = 1;
    }
    if (!(size > DBL_MIN / DBL_EPSILON && size < INFINITY)) return 0;
    const double resolution = 2 * DBL_EPSILON * size;
    double high = size + 4 * resolution;
    while (high - low > resolution) {
        const double middle = (low + high) / 2;
        *(factor_shifted(p, m, middle) ? &high : &low) = middle;
    }
    if (!factor_shifted(p, m, high + resolution)) return 0;
    for (int pass = 0; pass < 4; pass++) {
        rescale(y, resolution, m); /* the solution is up to 1 / resolution times as long */
        for (ptrdiff_t k = 1; k < m; k++) y[k] += p->beside[k - 1] / p->pivots[k - 1] * y[k - 1];
        y[m - 1] /= p->pivots[m - 1];
        for (ptrdiff_t k = m - 1; k--;) y[k] = (y[k] + p->beside[k] * y[k + 1]) / p->pivots[k];
        rescale(y, 1 / sqrt(dot(y, y, m)), m);
    }
    return low;
}

/* Sets the first row of the basis. All coordinates are perturbed: a start without the top direction would miss it. */
static void choose_start(const Problem *p, const double *start) {
    const ptrdiff_t n = p->n;
    double *const v = p->basis;
    for (ptrdiff_t i = 0; i < n; i++) v[i] = start ? p->root[i] * start[i] : 0;
    const double length = sqrt(dot(v, v, n)), noise = 1e-3 / sqrt(n);
    for (ptrdiff_t i = 0; i < n; i++) v[i] = (length > 0 && length < INFINITY ? v[i] / length : 0) + noise * cos(i + 1);
    rescale(v, 1 / sqrt(dot(v, v, n)), n);
}

/* Returns the largest variance, and writes the projections. With a `tolerance` of 0, all n steps are taken, and
 * `start` is ignored. `start` may be the memory of `projections`. */
static double find_component(const Problem *p, const double *start, double tolerance, double *projections) {
    const ptrdiff_t n = p->n;
    double largest = DBL_MIN, variance = 0, top = 0;
    for (ptrdiff_t i = 0; i < n; i++) {
        const double square = p->weights[i] * p->inner[i * p->stride + i];
        if (square > largest) largest = square;
        p->root[i] = sqrt(p->weights[i]);
    }
    const double scale = 1 / largest; /* or squares of the products might overflow */
    choose_start(p, tolerance > 0 ? start : NULL);
    ptrdiff_t m = 0;
    for (;;) {
        double *const v = p->basis + m * n, *const next = v + n;
        centre(p, v);
        multiply_symmetric(p, p->centred, next, m & 1);
        const double to_mean = dot(p->weights, next, n);
        for (ptrdiff_t i = 0; i < n; i++) next[i] = p->root[i] * (next[i] - to_mean) * scale;
        if (m) add_multiple(next, -p->beside[m - 1], v - n, n);
        p->diagonal[m] = dot(v, next, n);
        add_multiple(next, -p->diagonal[m], v, n);
        if (fabs(p->diagonal[m]) > top) top = fabs(p->diagonal[m]);
        double length = orthogonalize(p, m + 1, next);
        const int exhausted = !(length > EXHAUSTED * top);
        p->beside[m++] = exhausted ? 0 : length;
        if (m == n || (tolerance > 0 && (exhausted || m % STEPS_PER_CHECK == 0))) {
            variance = solve_tridiagonal(p, m);
            if (m == n || !(p->beside[m - 1] * p->eigenvector[m - 1] > tolerance * variance)) break;
        }
        if (exhausted) {
            choose_new_axis(p, m, next);
            length = orthogonalize(p, m, next);
        }
        rescale(next, 1 / length, n);
    }
    variance *= largest;
    memset(projections, 0, n * sizeof *projections);
    if (!(variance > 0)) return 0;
    for (ptrdiff_t k = 0; k < m; k++) add_multiple(projections, p->eigenvector[k], p->basis + k * n, n);
    centre(p, projections);
    /* whole rows, because the sums of the lower triangle have another order in each row */
    for (ptrdiff_t i = 0; i < n; i++) projections[i] = dot(p->inner + i * p->stride, p->centred, n);
    const double to_mean = dot(p->weights, projections, n), deviation = sqrt(variance);
    for (ptrdiff_t i = 0; i < n; i++) projections[i] = (projections[i] - to_mean) / deviation;
    return variance;
}

static Problem make_problem(const double *inner, ptrdiff_t points, ptrdiff_t n, const double *weights, double *w) {
    return (Problem){n, points, inner, weights, w, w + n, w + 2 * n, w + 3 * n, w + 4 * n, w + 5 * n, w + 6 * n,
                     w + VECTORS * n};
}

/* For each of `count` problems: `inner` is (points, points), of which the first n are rows; `weights` and `start`,
 * which may be NULL, are (n); `out` gets the variance and then the n projections. */
int byzflow_components(const double *inner, ptrdiff_t count, ptrdiff_t points, ptrdiff_t n, const double *weights,
                       const double *start, double tolerance, double *out) {
    double *const memory = malloc((VECTORS + n + 1) * n * sizeof *memory);
    if (!memory) return NO_MEMORY;
    for (ptrdiff_t k = 0; k < count; k++, out += n + 1) {
        const Problem p = make_problem(inner + k * points * points, points, n, weights + k * n, memory);
        out[0] = find_component(&p, start ? start + k * n : NULL, tolerance, out + 1);
    }
    free(memory);
    return 0;
}

/* The steps of filter_by_variance in spectrum.py, for each of `count` problems. `best`, (n) each, holds the first
 * weights, and gets those of the least variance, with a sum of 1. */
int byzflow_filters(const double *inner, ptrdiff_t count, ptrdiff_t points, ptrdiff_t n, double min_total,
                    double min_weight, double tolerance, double *best) {
    double *const c = malloc((3 + VECTORS + n + 1) * n * sizeof *c);
    if (!c) return NO_MEMORY;
    double *const weights = c + n, *const projections = c + 2 * n;
    for (ptrdiff_t k = 0; k < count; k++, best += n) {
        const Problem p = make_problem(inner + k * points * points, points, n, weights, c + 3 * n);
        double least_variance = INFINITY, remaining = 0;
        for (ptrdiff_t i = 0; i < n; i++) remaining += c[i] = best[i];
        for (ptrdiff_t i = 0; i < n; i++) best[i] /= remaining;
        for (ptrdiff_t step = 0; step < n && remaining > min_total && remaining > 0; step++) {
            for (ptrdiff_t i = 0; i < n; i++) weights[i] = c[i] / remaining;
            const double variance = find_component(&p, step ? projections : NULL, tolerance, projections);
            if (variance < least_variance) least_variance = variance, memcpy(best, weights, n * sizeof *best);
            double farthest = 0;
            for (ptrdiff_t i = 0; i < n; i++)
                if (c[i] > 0 && projections[i] * projections[i] > farthest) farthest = projections[i] * projections[i];
            if (!(farthest > 0)) break;
            remaining = 0;
            for (ptrdiff_t i = 0; i < n; i++) {
                const double left = c[i] > 0 ? c[i] * (1 - projections[i] * projections[i] / farthest) : 0;
                remaining += c[i] = left < min_weight ? 0 : left;
            }
        }
    }
    free(c);
    return 0;
}
