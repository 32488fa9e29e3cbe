/* A matrix product with a fixed order of operations, which no BLAS library promises. */

#include <stdlib.h>
#include <string.h>

#include "avx512.h"
#include "kernels.h"

/* The inner dimension is summed in runs of this length, and then the runs are summed. */
#define RUN 256
/* A block of the product has this many rows and columns. */
#define ROWS 8
#define COLUMNS 32
/* The copies of so many columns of the right factor stay in the L2 cache. */
#define CACHED_COLUMNS 512
/* The elements in a line of the cache. */
#define LINE 16
/* The bits of 2^-60. The product of two smaller numbers could underflow, and would be inexact. */
#define SMALLEST 0x21800000u

/* One run of a block's rows of the left factor, and of its columns of the right one. */
typedef float Strip[ROWS][RUN] __attribute__((aligned(64)));
typedef float Panel[RUN][COLUMNS] __attribute__((aligned(64)));
typedef float Block[ROWS][COLUMNS] __attribute__((aligned(64)));
typedef void Multiply(Strip strip, Panel panel, int64_t length, Block block);

/* Defines a `Multiply` that keeps two vectors for each of `height` rows in registers. */
#define DEFINE_MULTIPLY(name, lanes, height, add_product)                               \
    void name(Strip strip, Panel panel, int64_t length, Block block) {                  \
        typedef float Floats __attribute__((vector_size(4 * lanes), may_alias));        \
        for (int column = 0; column < COLUMNS; column += 2 * lanes)                     \
            for (int row = 0; row < ROWS; row += height) {                              \
                Floats sums[height][2];                                                 \
                for (int i = 0; i < height; i++) sums[i][0] = sums[i][1] = (Floats){0}; \
                for (int64_t k = 0; k < length; k++) {                                  \
                    const Floats *from = (Floats *)&panel[k][column];                   \
                    Floats low = from[0], high = from[1];                               \
                    for (int i = 0; i < lanes / 8; i++) prefetch(from + i);             \
                    for (int i = 0; i < height; i++) {                                  \
                        sums[i][0] = add_product(sums[i][0], strip[row + i][k], low);   \
                        sums[i][1] = add_product(sums[i][1], strip[row + i][k], high);  \
                    }                                                                   \
                }                                                                       \
                for (int i = 0; i < height; i++) {                                      \
                    Floats *to = (Floats *)&block[row + i][column];                     \
                    to[0] = sums[i][0];                                                 \
                    to[1] = sums[i][1];                                                 \
                }                                                                       \
            }                                                                           \
    }

#define UNFUSED(sum, factor, vector) (sum + factor * vector)

INLINE int64_t least(int64_t a, int64_t b) { return a < b ? a : b; }

/* Rounds to 12 significant bits. */
INLINE float rounded(float value) {
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    bits = (bits & 0x7fffffffu) < SMALLEST ? 0 : (bits + 0x800u) & 0xfffff000u;
    memcpy(&value, &bits, sizeof bits);
    return value;
}

/* The part of a matrix that begins at an element, and has at most so many rows and columns. */
INLINE Matrix part_of(Matrix matrix, int64_t row, int64_t column, int64_t rows, int64_t columns) {
    matrix.values += row * matrix.row_stride + column * matrix.column_stride;
    matrix.rows = least(rows, matrix.rows - row);
    matrix.columns = least(columns, matrix.columns - column);
    return matrix;
}

/* The processor does not foresee short rows that lie far apart. */
INLINE void fetch_ahead(Matrix part) {
    int64_t row_step = part.row_stride == 1 ? LINE : 1;
    int64_t column_step = part.column_stride == 1 ? LINE : 1;
    for (int64_t i = 0; i < part.rows; i += row_step)
        for (int64_t j = 0; j < part.columns + column_step - 1; j += column_step)
            __builtin_prefetch(part_of(part, i, least(j, part.columns - 1), 1, 1).values, 0, 2);
}

/* Copies a matrix into [rows, columns], padded with zeros. Returns whether any is not zero. */
INLINE bool pack(Matrix from, float *restrict to, int64_t rows, int64_t columns, bool rounds) {
    if (from.rows < rows || from.columns < columns) memset(to, 0, (size_t)(4 * rows * columns));
    if (from.column_stride == 1 && from.columns == columns)
        for (int64_t i = 0; i < from.rows; i++)
            memcpy(to + i * columns, from.values + i * from.row_stride, (size_t)(4 * columns));
    else
        for (int64_t j = 0; j < from.columns; j++)
            for (int64_t i = 0; i < from.rows; i++)
                to[i * columns + j] = from.values[i * from.row_stride + j * from.column_stride];
    int has_values = 0;
    for (int64_t i = 0; i < rows * columns; i++) {
        if (rounds) to[i] = rounded(to[i]);
        has_values |= to[i] != 0;
    }
    return has_values;
}

/* Adds the product of [rows, at most RUN] and [at most RUN, at most CACHED_COLUMNS]. */
INLINE void add_run(Matrix left, Matrix right, Matrix product, bool rounds, Panel *panels,
                    Multiply multiply) {
    int64_t length = left.columns, num_panels = (right.columns + COLUMNS - 1) / COLUMNS;
    /* Both orders read the factor along its memory. */
    int64_t step = right.column_stride == 1 ? ROWS : RUN;
    for (int64_t k = 0; k < length; k += step)
        for (int64_t p = 0; p < num_panels; p++) {
            Matrix part = part_of(right, k, p * COLUMNS, step, COLUMNS);
            pack(part, panels[p][k], part.rows, COLUMNS, rounds);
        }
    for (int64_t row = 0; row < left.rows; row += ROWS) {
        Strip strip;
        /* This halves the work for a triangular left factor. */
        if (!pack(part_of(left, row, 0, ROWS, RUN), *strip, ROWS, RUN, rounds)) continue;
        for (int64_t p = 0; p < num_panels; p++) {
            Block block;
            Matrix to = part_of(product, row, p * COLUMNS, ROWS, COLUMNS);
            fetch_ahead(to);
            if (row + ROWS < left.rows && p * LINE < length)
                fetch_ahead(part_of(left, row + ROWS, p * LINE, ROWS, LINE));
            multiply(strip, panels[p], length, block);
            for (int64_t i = 0; i < to.rows; i++)
                for (int j = 0; j < to.columns; j++)
                    to.values[i * to.row_stride + j] += block[i][j];
        }
    }
}

static DEFINE_MULTIPLY(multiply_portably, 4, 4, UNFUSED)

/* Products of rounded factors are exact, so a fused multiply-add gives the same bits. */

#ifdef AVX2
#define FUSED_AVX2(sum, factor, vector) _mm256_fmadd_ps(_mm256_set1_ps(factor), vector, sum)
AVX2 DEFINE_MULTIPLY(unfused_avx2, 8, 4, UNFUSED)
AVX2 DEFINE_MULTIPLY(fused_avx2, 8, 4, FUSED_AVX2)

AVX2 bool add_run_avx2(Matrix left, Matrix right, Matrix product, bool rounds, Panel *panels) {
    add_run(left, right, product, rounds, panels, rounds ? fused_avx2 : unfused_avx2);
    return true;
}
#endif

#ifdef AVX512
#define FUSED_AVX512(sum, factor, vector) _mm512_fmadd_ps(_mm512_set1_ps(factor), vector, sum)
AVX512 DEFINE_MULTIPLY(unfused_avx512, 16, 8, UNFUSED)
AVX512 DEFINE_MULTIPLY(fused_avx512, 16, 8, FUSED_AVX512)

AVX512 bool add_run_avx512(Matrix left, Matrix right, Matrix product, bool rounds, Panel *panels) {
    add_run(left, right, product, rounds, panels, rounds ? fused_avx512 : unfused_avx512);
    return true;
}
#endif

bool matmul(Matrix left, Matrix right, Matrix product, bool rounds) {
    int64_t num_panels = (least(right.columns, CACHED_COLUMNS) + COLUMNS - 1) / COLUMNS;
    Panel *panels = aligned_alloc(64, (size_t)num_panels * sizeof(Panel));
    if (!panels) return false;
    for (int64_t i = 0; i < product.rows; i++)
        memset(product.values + i * product.row_stride, 0, (size_t)(4 * product.columns));
    for (int64_t column = 0; column < right.columns; column += CACHED_COLUMNS)
        for (int64_t first = 0; first < left.columns; first += RUN) {
            Matrix a = part_of(left, 0, first, left.rows, RUN);
            Matrix b = part_of(right, first, column, RUN, CACHED_COLUMNS);
            Matrix c = part_of(product, 0, column, left.rows, CACHED_COLUMNS);
            if (!WITH_AVX512(add_run_avx512(a, b, c, rounds, panels)) &&
                !WITH_AVX2(add_run_avx2(a, b, c, rounds, panels)))
                add_run(a, b, c, rounds, panels, multiply_portably);
        }
    free(panels);
    return true;
}
