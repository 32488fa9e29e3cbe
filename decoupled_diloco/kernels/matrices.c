/* A matrix product with a fixed order of operations, which no BLAS library promises. */

#include <stdlib.h>
#include <string.h>

#include "avx512.h"
#include "kernels.h"

/* The inner dimension is summed in runs of this length, and then the runs are summed. */
#define RUN 256
/* A block of the product has this many rows and columns. Its sums fill 24 registers of AVX-512. */
#define ROWS 12
#define COLUMNS 32
/* The copies of so many columns of the right factor stay in the L2 cache. */
#define CACHED_COLUMNS 512
/* So many rows of the left factor are copied at once. They are whole lines of a transposed one. */
#define COPIED_ROWS 48
/* The elements in a line of the cache. */
#define LINE 16
/* The bits of 2^-60. The product of two smaller numbers could underflow, and would be inexact. */
#define SMALLEST 0x21800000u

/* One run of a row of the left factor, with a gap that spreads the rows over the cache's sets. */
typedef float Row[RUN + LINE] __attribute__((aligned(64)));
/* One run of a block's columns of the right factor. */
typedef float Panel[RUN][COLUMNS] __attribute__((aligned(64)));

typedef struct {
    Row rows[COPIED_ROWS];
    Panel panels[];
} Copies;

/* Adds a product to `height` rows of COLUMNS elements, which lie `stride` apart. */
typedef void Multiply(Row *rows, Panel panel, int64_t length, int64_t height, float *to,
                      int64_t stride);

/* Adds to `height` rows, and keeps two vectors of sums for each of them in registers. */
#define ADD_TILES(lanes, height, add_product)                                   \
    for (int column = 0; column < COLUMNS; column += 2 * lanes) {               \
        Floats sums[height][2];                                                 \
        for (int i = 0; i < height; i++) sums[i][0] = sums[i][1] = (Floats){0}; \
        for (int64_t k = 0; k < length; k++) {                                  \
            const Floats *from = (Floats *)&panel[k][column];                   \
            Floats low = from[0], high = from[1];                               \
            for (int i = 0; i < lanes / 8; i++) prefetch(from + i);             \
            for (int i = 0; i < height; i++) {                                  \
                sums[i][0] = add_product(sums[i][0], rows[i][k], low);          \
                sums[i][1] = add_product(sums[i][1], rows[i][k], high);         \
            }                                                                   \
        }                                                                       \
        _Pragma("GCC unroll 12") for (int i = 0; i < height; i++) {             \
            Unaligned *into = (Unaligned *)(to + i * stride + column);          \
            into[0] += sums[i][0];                                              \
            into[1] += sums[i][1];                                              \
        }                                                                       \
    }

/* Defines a `Multiply` for a height that is a multiple of 4. */
#define DEFINE_MULTIPLY(name, lanes, most_rows, add_product)                                       \
    void name(Row *rows, Panel panel, int64_t length, int64_t height, float *to, int64_t stride) { \
        typedef float Floats __attribute__((vector_size(4 * lanes), may_alias));                   \
        typedef float Unaligned __attribute__((vector_size(4 * lanes), may_alias, aligned(1)));    \
        if (height % most_rows == 0)                                                               \
            for (; height; height -= most_rows, rows += most_rows, to += most_rows * stride) {     \
                ADD_TILES(lanes, most_rows, add_product)                                           \
            }                                                                                      \
        for (; height; height -= 4, rows += 4, to += 4 * stride) {                                 \
            ADD_TILES(lanes, 4, add_product)                                                       \
        }                                                                                          \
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

INLINE Matrix transposed(Matrix matrix) {
    return (Matrix){matrix.values, matrix.columns, matrix.rows, matrix.column_stride,
                    matrix.row_stride};
}

/* The processor does not foresee short rows that lie far apart. */
INLINE void fetch_ahead(Matrix part) {
    if (part.column_stride != 1) part = transposed(part);
    for (int64_t i = 0; i < part.rows; i++)
        for (int64_t j = 0; j < part.columns + LINE - 1; j += LINE)
            __builtin_prefetch(part_of(part, i, least(j, part.columns - 1), 1, 1).values, 0, 2);
}

/* Copies a matrix to rows that lie `stride` apart, element by element. */
INLINE void gather(Matrix from, float *restrict to, int64_t stride) {
    for (int64_t j = 0; j < from.columns; j++)
        for (int64_t i = 0; i < from.rows; i++)
            to[i * stride + j] = from.values[i * from.row_stride + j * from.column_stride];
}

#ifdef AVX2
/* Like `gather` for contiguous columns, 4 rows by 8 at a time. Returns the columns it has done. */
AVX2 int64_t transpose_avx2(Matrix from, float *restrict to, int64_t stride) {
    if (from.row_stride != 1 || from.rows % 4) return 0;
    for (int64_t j = 0; j + 8 <= from.columns; j += 8)
        for (int64_t i = 0; i < from.rows; i += 4) {
            const float *at = from.values + i + j * from.column_stride;
            __m256 x[4];
            for (int k = 0; k < 4; k++)
                x[k] = _mm256_loadu2_m128(at + (k + 4) * from.column_stride,
                                          at + k * from.column_stride);
            __m256 a = _mm256_unpacklo_ps(x[0], x[1]), b = _mm256_unpacklo_ps(x[2], x[3]);
            __m256 c = _mm256_unpackhi_ps(x[0], x[1]), d = _mm256_unpackhi_ps(x[2], x[3]);
            _mm256_storeu_ps(to + i * stride + j, _mm256_shuffle_ps(a, b, 0x44));
            _mm256_storeu_ps(to + (i + 1) * stride + j, _mm256_shuffle_ps(a, b, 0xee));
            _mm256_storeu_ps(to + (i + 2) * stride + j, _mm256_shuffle_ps(c, d, 0x44));
            _mm256_storeu_ps(to + (i + 3) * stride + j, _mm256_shuffle_ps(c, d, 0xee));
        }
    return from.columns / 8 * 8;
}
#endif

/* Copies a matrix of at most RUN columns to rows that lie `stride` apart. */
INLINE void pack(Matrix from, float *restrict to, int64_t stride, bool rounds) {
    if (from.column_stride != 1) {
        int64_t done = WITH_AVX2(transpose_avx2(from, to, stride));
        if (done < from.columns) gather(part_of(from, 0, done, from.rows, RUN), to + done, stride);
        for (int64_t i = 0; rounds && i < from.rows; i++, to += stride)
            for (int64_t j = 0; j < from.columns; j++) to[j] = rounded(to[j]);
        return;
    }
    for (int64_t i = 0; i < from.rows; i++)
        for (int64_t j = 0; j < from.columns; j++) {
            float value = from.values[i * from.row_stride + j];
            to[i * stride + j] = rounds ? rounded(value) : value;
        }
}

INLINE void pack_panels(Matrix right, Panel *panels, bool rounds) {
    /* Both orders read the factor along its memory. */
    int64_t step = right.column_stride == 1 ? 8 : RUN;
    if (right.columns % COLUMNS)
        memset(panels[right.columns / COLUMNS], 0, (size_t)right.rows * sizeof **panels);
    for (int64_t k = 0; k < right.rows; k += step)
        for (int64_t p = 0; p * COLUMNS < right.columns; p++) {
            Matrix part = part_of(right, k, p * COLUMNS, step, COLUMNS);
            if (part.columns == COLUMNS) /* a known length lets the compiler unroll the copy */
                pack((Matrix){part.values, part.rows, COLUMNS, part.row_stride, part.column_stride},
                     panels[p][k], COLUMNS, rounds);
            else
                pack(part, panels[p][k], COLUMNS, rounds);
        }
}

INLINE bool is_zero(Row *rows, int64_t height, int64_t length) {
    int has_values = 0;
    for (int64_t i = 0; i < height && !has_values; i++)
        for (int64_t k = 0; k < length; k++) has_values |= rows[i][k] != 0;
    return !has_values;
}

/* Adds the product of some rows and a panel to a block, which may be cut off by the edges. */
INLINE void add_block(Row *rows, Panel panel, int64_t length, Matrix to, Multiply multiply) {
    if (to.columns == COLUMNS && to.rows % 4 == 0) {
        fetch_ahead(to);
        multiply(rows, panel, length, to.rows, to.values, to.row_stride);
        return;
    }
    float block[ROWS][COLUMNS] = {0};
    multiply(rows, panel, length, (to.rows + 3) / 4 * 4, (float *)block, COLUMNS);
    for (int64_t i = 0; i < to.rows; i++)
        for (int64_t j = 0; j < to.columns; j++) to.values[i * to.row_stride + j] += block[i][j];
}

/* One run of a product: [rows, at most RUN] times [at most RUN, at most CACHED_COLUMNS]. */
typedef struct {
    Matrix left, right, product;
    bool rounds;
    bool is_symmetric; /* then blocks above the diagonal are left out */
} Run;

INLINE void add_run(Run run, Copies *copies, Multiply multiply) {
    Matrix left = run.left;
    int64_t length = left.columns;
    pack_panels(run.right, copies->panels, run.rounds);
    for (int64_t row = 0; row < left.rows; row += ROWS) {
        if (row % COPIED_ROWS == 0) {
            Matrix part = part_of(left, row, 0, COPIED_ROWS, RUN);
            pack(part, (float *)copies->rows, RUN + LINE, run.rounds);
            /* `add_block` rounds the height up. */
            memset(copies->rows + part.rows, 0, (size_t)(-part.rows & 3) * sizeof(Row));
        }
        Row *rows = copies->rows + row % COPIED_ROWS;
        /* This halves the work for a triangular left factor. */
        if (is_zero(rows, least(ROWS, left.rows - row), length)) continue;
        int64_t columns = least(run.is_symmetric ? row + ROWS : CACHED_COLUMNS, run.right.columns);
        for (int64_t p = 0; p * COLUMNS < columns; p++) {
            if (row + COPIED_ROWS < left.rows && p * LINE < length)
                fetch_ahead(part_of(left, row + COPIED_ROWS, p * LINE, ROWS, LINE));
            Matrix to = part_of(run.product, row, p * COLUMNS, ROWS, COLUMNS);
            add_block(rows, copies->panels[p], length, to, multiply);
        }
    }
}

static DEFINE_MULTIPLY(multiply_portably, 4, 4, UNFUSED)

/* Products of rounded factors are exact, so a fused multiply-add gives the same bits. */

#ifdef AVX2
#define FUSED_AVX2(sum, factor, vector) _mm256_fmadd_ps(_mm256_set1_ps(factor), vector, sum)
AVX2 DEFINE_MULTIPLY(unfused_avx2, 8, 4, UNFUSED)
AVX2 DEFINE_MULTIPLY(fused_avx2, 8, 6, FUSED_AVX2)

AVX2 bool add_run_avx2(Run run, Copies *copies) {
    add_run(run, copies, run.rounds ? fused_avx2 : unfused_avx2);
    return true;
}
#endif

#ifdef AVX512
#define FUSED_AVX512(sum, factor, vector) _mm512_fmadd_ps(_mm512_set1_ps(factor), vector, sum)
AVX512 DEFINE_MULTIPLY(unfused_avx512, 16, ROWS, UNFUSED)
AVX512 DEFINE_MULTIPLY(fused_avx512, 16, ROWS, FUSED_AVX512)

AVX512 bool add_run_avx512(Run run, Copies *copies) {
    add_run(run, copies, run.rounds ? fused_avx512 : unfused_avx512);
    return true;
}
#endif

INLINE bool is_transpose(Matrix a, Matrix b) {
    return a.values == b.values && a.rows == b.columns && a.row_stride == b.column_stride &&
           a.column_stride == b.row_stride;
}

/* Copies the lower triangle of a square matrix to the upper one. */
static void mirror(Matrix square) {
    for (int64_t first = 0; first < square.rows; first += 8)
        for (int64_t i = first; i < square.rows; i++)
            for (int64_t j = first; j < least(first + 8, i); j++)
                square.values[j * square.row_stride + i] = square.values[i * square.row_stride + j];
}

bool matmul(Matrix left, Matrix right, Matrix product, bool rounds) {
    int64_t num_panels = (least(right.columns, CACHED_COLUMNS) + COLUMNS - 1) / COLUMNS;
    Copies *copies = aligned_alloc(64, sizeof(Copies) + (size_t)num_panels * sizeof(Panel));
    if (!copies) return false;
    bool is_symmetric = is_transpose(left, right);
    for (int64_t i = 0; i < product.rows; i++)
        memset(product.values + i * product.row_stride, 0, (size_t)(4 * product.columns));
    for (int64_t column = 0; column < right.columns; column += CACHED_COLUMNS)
        for (int64_t first = 0; first < left.columns; first += RUN) {
            int64_t row = is_symmetric ? column : 0;
            Run run = {part_of(left, row, first, left.rows, RUN),
                       part_of(right, first, column, RUN, CACHED_COLUMNS),
                       part_of(product, row, column, left.rows, CACHED_COLUMNS), rounds,
                       is_symmetric};
            if (!WITH_AVX512(add_run_avx512(run, copies)) && !WITH_AVX2(add_run_avx2(run, copies)))
                add_run(run, copies, multiply_portably);
        }
    if (is_symmetric) mirror(product);
    free(copies);
    return true;
}
