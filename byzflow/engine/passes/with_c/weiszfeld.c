/* Weiszfeld's iteration on the inner products of few rows, where numpy would spend its time between operations.
 *
 * It takes the steps of run_weiszfeld in weiszfeld.py, which explains them.
 */
#include <stddef.h>

typedef struct {
    double step;     /* at which the iteration stops, relative to the median distance */
    double distance; /* rounding error of a distance, relative to the rows' norms */
    double rate;     /* change of the factor by which steps shrink, relative to its distance from 1 */
    double tie;      /* relative difference of two sums that count as equal */
} tolerances;

typedef struct {
    const double *inner; /* symmetric, in lines of `points` numbers */
    int points, n;
    const double *p; /* (n,) weights of the rows */
    double nu;
} median_problem;

static inline double at_least(double x, double least) { return x < least ? least : x; }

static inline double inner_product(const median_problem *g, int i, int j) { return g->inner[(ptrdiff_t)i * g->points + j]; }

/* out (n,) = the distances of the rows to row i; 0 for a row without weight. */
static void measure_from_row(const median_problem *g, int i, double *restrict out) {
    for (int j = 0; j < g->n; j++) {
        const double square = inner_product(g, i, i) + inner_product(g, j, j) - 2 * inner_product(g, i, j);
        out[j] = g->p[j] > 0 ? __builtin_sqrt(at_least(square, 0)) : 0;
    }
}

/* out (n,) = the inner products of the rows with their combination w. Returns its squared norm. */
static double multiply_rows(const median_problem *g, const double *restrict w, double *restrict out) {
    const int n = g->n;
    double square = 0;
    for (int j = 0; j < n; j++) out[j] = 0;
    for (int i = 0; i < n; i++)
        for (int j = 0; j < n; j++) out[j] += w[i] * inner_product(g, i, j);
    for (int j = 0; j < n; j++) square += w[j] * out[j];
    return square;
}

static void divide_by_sum(double *w, int n) {
    double sum = 0;
    for (int j = 0; j < n; j++) sum += w[j];
    for (int j = 0; j < n; j++) w[j] /= sum;
}

static double find_lower_median(const double *x, int n) {
    for (int i = 0; i < n; i++) {
        ptrdiff_t below = 0, upto = 0;
        for (int j = 0; j < n; j++) below += x[j] < x[i], upto += x[j] <= x[i];
        if (below <= (n - 1) / 2 && (n - 1) / 2 < upto) return x[i];
    }
    return __builtin_nan("");
}

/* The first row that is the geometric median, or -1. medoid: the row with the least summed distance. */
static int find_optimal_row(const median_problem *g, const tolerances *within, int *medoid) {
    const int n = g->n;
    double distances[n], forces[n], products[n], totals[n], least = __builtin_inf(), least_optimal = least;
    for (int i = 0; i < n; i++) {
        totals[i] = __builtin_inf();
        if (!(g->p[i] > 0)) continue;
        double total = 0, held = 0, pulled = 0;
        measure_from_row(g, i, distances);
        for (int j = 0; j < n; j++) {
            const double error = within->distance * __builtin_sqrt(inner_product(g, i, i) + inner_product(g, j, j));
            const int near = distances[j] <= at_least(error, g->nu);
            forces[j] = near ? 0 : g->p[j] / distances[j];
            held += near ? g->p[j] : 0, pulled += forces[j], total += distances[j] * g->p[j];
        }
        forces[i] -= pulled;
        if (total < least) least = total, *medoid = i;
        if (!(__builtin_sqrt(at_least(multiply_rows(g, forces, products), 0)) <= held * (1 + within->tie))) continue;
        totals[i] = total;
        if (total < least_optimal) least_optimal = total;
    }
    for (int i = 0; i < n && least_optimal < __builtin_inf(); i++)
        if (totals[i] <= least_optimal * (1 + within->tie)) return i;
    return -1;
}

/* w (n,) = the first step from near the medoid. */
static void start_near_row(const median_problem *g, int medoid, double *w) {
    const int n = g->n;
    double distances[n];
    int count = 0;
    measure_from_row(g, medoid, distances);
    for (int j = 0; j < n; j++)
        if (g->p[j] > 0) w[count++] = distances[j];
    const double scale = find_lower_median(w, count);
    for (int j = 0; j < n; j++) w[j] = scale > 0 ? g->p[j] / (distances[j] + scale) : g->p[j] * (distances[j] == 0);
    divide_by_sum(w, n);
}

static void iterate_median(const median_problem *g, int steps, const tolerances *within, double *w) {
    const int n = g->n;
    const double nu = at_least(g->nu, 1e-150);
    double r[n], change[n], products[n], last_length = __builtin_inf(), last_rate = __builtin_inf();
    while (steps--) {
        const double square = multiply_rows(g, w, products);
        for (int j = 0; j < n; j++) {
            r[j] = __builtin_sqrt(at_least(inner_product(g, j, j) - 2 * products[j] + square, nu * nu));
            change[j] = w[j], w[j] = g->p[j] / r[j];
        }
        divide_by_sum(w, n);
        for (int j = 0; j < n; j++) change[j] = w[j] - change[j];
        const double length = __builtin_sqrt(at_least(multiply_rows(g, change, products), 0)), rate = length / last_length;
        if (length <= within->step * find_lower_median(r, n)) return;
        if (__builtin_fabs(rate - last_rate) < within->rate * (1 - rate)) {
            for (int j = 0; j < n; j++) w[j] = at_least(w[j] + change[j] * (rate / (1 - rate)), 0);
            divide_by_sum(w, n);
        }
        last_length = at_least(length, 1e-300), last_rate = rate;
    }
}

/* weights (problems, n): of the geometric medians, for inner (problems, points, points), p (problems, n) and nu (problems,). */
void byzflow_weiszfeld(const double *inner, ptrdiff_t problems, int points, int n, const double *p, const double *nu,
                       int steps, const tolerances *within, double *weights) {
    for (; problems--; inner += (ptrdiff_t)points * points, p += n, nu++, weights += n) {
        const median_problem g = {inner, points, n, p, *nu};
        int medoid = 0;
        const int optimal = find_optimal_row(&g, within, &medoid);
        if (optimal >= 0) {
            for (int j = 0; j < n; j++) weights[j] = j == optimal;
            continue;
        }
        start_near_row(&g, medoid, weights);
        iterate_median(&g, steps, within, weights);
    }
}
