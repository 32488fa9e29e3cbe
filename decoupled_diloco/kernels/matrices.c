/* A matrix product with a fixed order of operations, which no BLAS library promises. */

#include "kernels.h"

/* The inner dimension is summed in runs of this length, and then the runs are summed. */
#define RUN 256
/* A block of the product with this many rows and columns stays in registers. */
#define ROWS 4
#define COLUMNS 16

typedef float Floats __attribute__((vector_size(32), aligned(4), may_alias));

static inline int64_t least(int64_t a, int64_t b) { return a < b ? a : b; }

#if defined(__x86_64__) && defined(__GLIBC__) && !defined(__clang__)
__attribute__((target_clones("avx2", "default")))
#endif
void matmul(const float *left, const float *right, float *product, int64_t rows, int64_t inner,
            int64_t columns) {
    for (int64_t i = 0; i < rows * columns; i++) product[i] = 0;
    for (int64_t first = 0; first < inner; first += RUN) {
        int64_t length = least(RUN, inner - first);
        for (int64_t column = 0; column < columns; column += COLUMNS) {
            int64_t width = least(COLUMNS, columns - column);
            /* The copy pads the last columns, and keeps rows from sharing one cache set. */
            float panel[RUN][COLUMNS] __attribute__((aligned(64)));
            for (int64_t k = 0; k < length; k++) {
                const float *from = right + (first + k) * columns + column;
                if (width == COLUMNS)
                    for (int h = 0; h < 2; h++) ((Floats *)panel[k])[h] = ((const Floats *)from)[h];
                else
                    for (int j = 0; j < COLUMNS; j++) panel[k][j] = j < width ? from[j] : 0;
            }
            for (int64_t row = 0; row < rows; row += ROWS) {
                const float *factors[ROWS];
                Floats sums[ROWS][2];
                for (int i = 0; i < ROWS; i++) {
                    factors[i] = left + least(row + i, rows - 1) * inner + first;
                    sums[i][0] = sums[i][1] = (Floats){0};
                }
                for (int64_t k = 0; k < length; k++) {
                    Floats low = ((Floats *)panel[k])[0], high = ((Floats *)panel[k])[1];
                    for (int i = 0; i < ROWS; i++) {
                        sums[i][0] += factors[i][k] * low;
                        sums[i][1] += factors[i][k] * high;
                    }
                }
#pragma GCC unroll 4
                for (int i = 0; i < ROWS; i++) {
                    if (row + i >= rows) break;
                    float *to = product + (row + i) * columns + column;
                    Floats sum[2] = {sums[i][0], sums[i][1]};
                    if (width == COLUMNS)
                        for (int h = 0; h < 2; h++) ((Floats *)to)[h] += sum[h];
                    else
                        for (int j = 0; j < width; j++) to[j] += sum[j / 8][j % 8];
                }
            }
        }
    }
}
