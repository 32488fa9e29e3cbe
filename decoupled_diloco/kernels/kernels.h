/* The arithmetic of the data path. reference.py specifies it; both give the same bits. */

#ifndef DILOCO_KERNELS_H
#define DILOCO_KERNELS_H

#include <stdbool.h>
#include <stdint.h>

/* The most elements that are processed at a time, in the L1 cache. Every block size divides it. */
#define TILE 1024
#define USUAL_BLOCK 128
/* Short tiles let the processor fetch all streams from memory at once, while it computes. */
#define SHORT_TILE 256
/* The distance at which inputs are fetched ahead, in bytes. */
#define PREFETCH 2048

/* The elements per digest, as in values/versions.py, and the size of a digest. */
#define SLAB (1 << 18)
#define DIGEST_BYTES 16

#define INLINE static inline __attribute__((always_inline))

/* Fetches what a later tile needs, so that memory stays busy while this one is encoded. */
INLINE void prefetch(const void *at) {
    __builtin_prefetch((const void *)((uintptr_t)at + PREFETCH));
}

typedef float UnalignedFloat __attribute__((aligned(1), may_alias));

/* The values of `Kind` in formats.py. */
typedef enum { FP32, BF16, INT8, INT4, E3M0, INT2, NUM_KINDS } Kind;

/* A vector in any format. Its memory need not be aligned. */
typedef struct {
    Kind kind;
    int block; /* elements per scale; 0 for FP32 and BF16 */
    uint8_t *scales;
    uint8_t *codes;
} Vector;

INLINE bool is_usual(const Vector *vector, Kind kind) {
    return vector->kind == kind && vector->block == USUAL_BLOCK;
}

/* One factor for each segment, or a single one for all segments. */
typedef struct {
    const float *values;
    bool is_uniform;
} Factors;

INLINE float factor_of(const Factors *factors, int64_t segment) {
    return factors->values[factors->is_uniform ? 0 : segment];
}

INLINE bool is_one(const Factors *factors) {
    return factors->is_uniform && factors->values[0] == 1.0f;
}

typedef struct {
    Vector vector;
    Factors factors;
} Term;

/* scale * (factor * vector + factor * vector + ...), evaluated from left to right. */
typedef struct {
    const Term *terms;
    int64_t num_terms;
    Factors scale;
    const int64_t *ends; /* the index after each segment, ascending */
} Sum;

typedef struct {
    float *published;
    float *residual;
    float *momentum;
} State;

typedef struct {
    float learning_rate;
    float momentum;
    float look_ahead;
    bool is_nesterov;
} Optimizer;

/* Copies bytes past the caches. */
void copy(const uint8_t *source, uint8_t *target, int64_t num_bytes);

/* Turns `values` into (values - pushed) + published. */
void carry_over(float *values, const float *pushed, const float *published, int64_t length);

/* Turns [size, 2 * size] rows, a symmetric matrix beside the identity, into the transpose of its
 * Cholesky factor beside that factor's inverse. Returns false unless it is positive definite. */
bool eliminate(double *rows, int64_t size);

/* A view of fp32 values. Its strides count elements. */
typedef struct {
    float *values;
    int64_t rows, columns, row_stride, column_stride;
} Matrix;

/* Writes a product, whose column stride is 1. Returns false if there is no memory. */
bool matmul(Matrix left, Matrix right, Matrix product, bool rounds);

/* Both functions below work on the elements from `start` to `stop`. `start` is a multiple of TILE,
 * and so is `stop` unless it is the vector's length. No output may overlap an input, except
 * that a residual may be one of the sum's terms.
 *
 * Unless `digests` is NULL, `start` is a multiple of SLAB, and `digests` receives the digest of
 * each whole slab in the range: of the sum in fp32, or of the new published copy. */

/* Evaluates a sum into each output that is not NULL: its encoding, what that encoding loses, and
 * the sum of squares of each segment that ends within the range. */
void combine(const Sum *sum, int64_t start, int64_t stop, const Vector *target, float *residual,
             double *squares, uint8_t *digests);

/* Takes the outer step and encodes its update. Returns whether the new state is finite. */
bool outer_step(const State *old, const Vector *gradient, const Optimizer *optimizer,
                int64_t start, int64_t stop, const State *next, const Vector *update,
                uint8_t *digests);

#endif
