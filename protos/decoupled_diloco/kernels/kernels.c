/* Plain loops over one tile at a time, which the compiler vectorizes. */

#include "kernels.h"

#include <float.h>
#include <string.h>

#if FLT_EVAL_METHOD == 2 || defined(__FAST_MATH__)
#error "the kernels need IEEE arithmetic in single precision"
#endif

/* The loader picks the clone that suits the processor. */
#if !defined(__x86_64__) || !defined(__GLIBC__) || defined(__clang__)
#define CLONED
#elif __GNUC__ >= 12
#define CLONED __attribute__((target_clones("arch=x86-64-v4", "arch=x86-64-v3", "default")))
#else
#define CLONED __attribute__((target_clones("avx2", "default")))
#endif

#define INLINE static inline __attribute__((always_inline))

/* A sum of squares has this many partial sums; element i belongs to number i % LANES. */
#define LANES 32
#define USUAL_BLOCK 128
/* Short tiles let the processor fetch all streams from memory at once, while it computes. */
#define SHORT_TILE 256
#define MAGNITUDE 0x7FFFFFFFu
#define INFINITE 0x7F800000u

typedef float UnalignedFloat __attribute__((aligned(1), may_alias));
typedef uint16_t UnalignedWord __attribute__((aligned(1), may_alias));

/* -- single values ---------------------------------------------------------------------------- */

INLINE uint32_t bits_of(float value) {
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

INLINE float float_of(uint32_t bits) {
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

INLINE float from_bf16(uint16_t word) { return float_of((uint32_t)word << 16); }

/* Rounds to nearest, ties to even. */
INLINE uint16_t to_bf16(float value) {
    uint32_t bits = bits_of(value);
    uint32_t rounded = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16;
    return (uint16_t)((bits & MAGNITUDE) > INFINITE ? 0x7FC0 : rounded);
}

/* The level that is nearest to a value in units of its block's scale. */
INLINE int32_t to_level(Kind kind, float value) {
    if (kind != E3M0) {
        /* The sum has no bits below the point, so the addition rounds to an integer. */
        const float shift = 0x1.8p23f;
        return (int32_t)(bits_of(value + shift) - bits_of(shift));
    }
    int32_t size = (int32_t)(bits_of(value) & MAGNITUDE), one = (int32_t)bits_of(1.0f);
    /* Half a mantissa carries into the exponent from 1.5 on, which gives the nearest power. */
    int32_t level = (((size > one ? size : one) + (1 << 22)) >> 23) - 126;
    level = size >= (int32_t)bits_of(0.5f) ? level : 0;
    return bits_of(value) > MAGNITUDE ? -level : level;
}

INLINE float from_level(Kind kind, int32_t level) {
    if (kind != E3M0) return (float)level;
    uint32_t power = (uint32_t)((level < 0 ? -level : level) + 126) << 23;
    return float_of(level == 0 ? 0 : power | ((uint32_t)level & ~MAGNITUDE));
}

/* -- blocks ----------------------------------------------------------------------------------- */

INLINE int block_bytes(Kind kind, int block) { return kind == INT8 ? block : block / 2; }

INLINE void decode_block(Kind kind, int block, float scale, const uint8_t *restrict codes,
                         float *restrict out) {
    int half = block / 2;
    if (kind == INT8) {
        for (int i = 0; i < block; i++) out[i] = (float)(int8_t)codes[i] * scale;
        return;
    }
    for (int i = 0; i < half; i++) out[i] = from_level(kind, (codes[i] & 15) - 8) * scale;
    for (int i = 0; i < half; i++) out[half + i] = from_level(kind, (codes[i] >> 4) - 8) * scale;
}

/* Compares bit patterns as integers, where NaN is larger than infinity. */
INLINE uint32_t largest_magnitude(const float *values, int count) {
    uint32_t largest = 0;
    for (int i = 0; i < count; i++) {
        uint32_t magnitude = bits_of(values[i]) & MAGNITUDE;
        largest = magnitude > largest ? magnitude : largest;
    }
    return largest;
}

INLINE uint16_t scale_of(Kind kind, int block, const float *values) {
    float top = kind == INT8 ? 127.0f : kind == INT4 ? 7.0f : 64.0f;
    float scale = float_of(largest_magnitude(values, block)) / top;
    return to_bf16(scale < FLT_MIN ? FLT_MIN : scale);
}

INLINE void encode_block(Kind kind, int block, float scale, const float *restrict values,
                         uint8_t *restrict codes) {
    int half = block / 2;
    if (bits_of(scale) >= INFINITE) { /* Level 0 times this scale decodes to NaN. */
        memset(codes, kind == INT8 ? 0 : 0x88, (size_t)block_bytes(kind, block));
    } else if (kind == INT8) {
        for (int i = 0; i < block; i++) codes[i] = (uint8_t)to_level(kind, values[i] / scale);
    } else {
        for (int i = 0; i < half; i++) {
            int32_t low = to_level(kind, values[i] / scale);
            int32_t high = to_level(kind, values[half + i] / scale);
            codes[i] = (uint8_t)(low + 16 * high + 0x88);
        }
    }
}

INLINE void decode_blocks(Kind kind, int block, const Vector *vector, int64_t at, int count,
                          float *out) {
    const UnalignedWord *scales = (const UnalignedWord *)vector->scales + at / block;
    const uint8_t *codes = vector->codes + at / block * block_bytes(kind, block);
    for (int i = 0; i * block < count; i++)
        decode_block(kind, block, from_bf16(scales[i]), codes + i * block_bytes(kind, block),
                     out + i * block);
}

INLINE void encode_blocks(Kind kind, int block, const Vector *vector, int64_t at, int count,
                          const float *values) {
    UnalignedWord *scales = (UnalignedWord *)vector->scales + at / block;
    uint8_t *codes = vector->codes + at / block * block_bytes(kind, block);
    /* All scales come first, so that the processor need not wait for each in turn. */
    for (int i = 0; i * block < count; i++) scales[i] = scale_of(kind, block, values + i * block);
    for (int i = 0; i * block < count; i++)
        encode_block(kind, block, from_bf16(scales[i]), values + i * block,
                     codes + i * block_bytes(kind, block));
}

/* Calls a function with a constant kind and, for the usual size, a constant block. */
#define WITH_BLOCK(function, kind, vector, ...)                                       \
    ((vector)->block == USUAL_BLOCK ? function(kind, USUAL_BLOCK, vector, __VA_ARGS__) \
                                    : function(kind, (vector)->block, vector, __VA_ARGS__))
#define SPECIALIZED(function, vector, ...)                                    \
    ((vector)->kind == INT8   ? WITH_BLOCK(function, INT8, vector, __VA_ARGS__) \
     : (vector)->kind == INT4 ? WITH_BLOCK(function, INT4, vector, __VA_ARGS__) \
                              : WITH_BLOCK(function, E3M0, vector, __VA_ARGS__))

/* -- tiles ------------------------------------------------------------------------------------ */

/* Decodes `count` elements from index `at` on. `out` has room for a whole tile. */
CLONED static void decode(const Vector *vector, int64_t at, int count, float *restrict out) {
    if (vector->kind == FP32) {
        const UnalignedFloat *values = (const UnalignedFloat *)vector->codes + at;
        for (int i = 0; i < count; i++) out[i] = values[i];
    } else if (vector->kind == BF16) {
        const UnalignedWord *words = (const UnalignedWord *)vector->codes + at;
        for (int i = 0; i < count; i++) out[i] = from_bf16(words[i]);
    } else {
        SPECIALIZED(decode_blocks, vector, at, count, out);
    }
}

/* Encodes `count` elements from index `at` on. `tile` is whole, and is padded with zeros here. */
CLONED static void encode(const Vector *vector, int64_t at, int count, float *restrict tile) {
    if (vector->kind == FP32) {
        UnalignedFloat *values = (UnalignedFloat *)vector->codes + at;
        for (int i = 0; i < count; i++) values[i] = tile[i];
    } else if (vector->kind == BF16) {
        UnalignedWord *words = (UnalignedWord *)vector->codes + at;
        for (int i = 0; i < count; i++) words[i] = to_bf16(tile[i]);
    } else {
        for (int i = count; i % vector->block; i++) tile[i] = 0.0f;
        SPECIALIZED(encode_blocks, vector, at, count, tile);
    }
}

/* Lengthens a tile so that it holds whole blocks of a vector. */
INLINE int fit(int length, const Vector *vector) {
    return vector && vector->block > length ? vector->block : length;
}

/* The part of a tile that lies in one segment. */
typedef struct {
    int64_t segment;
    int from, to;
} Run;

/* Splits a tile at the ends of segments; returns the number of runs. Advances `segment`. */
INLINE int split(const int64_t *ends, int64_t *segment, int64_t at, int count, Run *runs) {
    int num_runs = 0;
    for (int from = 0; from < count; from = runs[num_runs++].to) {
        while (ends[*segment] <= at + from) ++*segment;
        int64_t to = ends[*segment] - at;
        runs[num_runs] = (Run){*segment, from, to < count ? (int)to : count};
    }
    return num_runs;
}

INLINE float factor_of(const Factors *factors, Run run) {
    return factors->values[factors->is_uniform ? 0 : run.segment];
}

INLINE void multiply(float *tile, const Factors *factors, Run run) {
    float factor = factor_of(factors, run);
    if (factor == 1.0f) return;
    for (int i = run.from; i < run.to; i++) tile[i] *= factor;
}

INLINE void add(float *restrict tile, const UnalignedFloat *restrict values,
                const Factors *factors, Run run) {
    float factor = factor_of(factors, run);
    for (int i = run.from; i < run.to; i++) tile[i] += factor * values[i];
}

INLINE void evaluate(const Sum *sum, int64_t at, int count, const Run *runs, int num_runs,
                     float *tile) {
    _Alignas(64) float decoded[TILE];
    decode(&sum->terms->vector, at, count, tile);
    for (int r = 0; r < num_runs; r++) multiply(tile, &sum->terms->factors, runs[r]);
    for (const Term *term = sum->terms + 1; term < sum->terms + sum->num_terms; term++) {
        const UnalignedFloat *values = decoded;
        if (term->vector.kind == FP32) values = (const UnalignedFloat *)term->vector.codes + at;
        else decode(&term->vector, at, count, decoded);
        for (int r = 0; r < num_runs; r++) add(tile, values, &term->factors, runs[r]);
    }
    for (int r = 0; r < num_runs; r++) multiply(tile, &sum->scale, runs[r]);
}

INLINE void add_squares(double *restrict lanes, const float *restrict tile, Run run) {
    int i = run.from;
    for (; i < run.to && i % LANES; i++) lanes[i % LANES] += (double)tile[i] * tile[i];
    double local[LANES]; /* lets the compiler keep the lanes in registers */
    memcpy(local, lanes, sizeof local);
    for (; i + LANES <= run.to; i += LANES) {
#pragma GCC unroll 32
        for (int lane = 0; lane < LANES; lane++)
            local[lane] += (double)tile[i + lane] * tile[i + lane];
    }
    memcpy(lanes, local, sizeof local);
    for (; i < run.to; i++) lanes[i % LANES] += (double)tile[i] * tile[i];
}

INLINE double take_total(double *lanes) {
    double total = 0.0;
    for (int lane = 0; lane < LANES; lane++) total += lanes[lane];
    memset(lanes, 0, LANES * sizeof *lanes);
    return total;
}

/* -- ranges ----------------------------------------------------------------------------------- */

CLONED void combine(const Sum *sum, int64_t start, int64_t stop, const Vector *target,
                    float *residual, double *squares) {
    _Alignas(64) float tile[TILE], decoded[TILE];
    _Alignas(64) double lanes[LANES] = {0};
    Run runs[TILE];
    int64_t segment = 0;
    int length = fit(SHORT_TILE, target);
    for (int64_t i = 0; i < sum->num_terms; i++) length = fit(length, &sum->terms[i].vector);
    for (int64_t at = start; at < stop; at += length) {
        int count = stop - at < length ? (int)(stop - at) : length;
        int num_runs = split(sum->ends, &segment, at, count, runs);
        evaluate(sum, at, count, runs, num_runs, tile);
        for (int r = 0; squares && r < num_runs; r++) {
            add_squares(lanes, tile, runs[r]);
            if (sum->ends[runs[r].segment] == at + runs[r].to)
                squares[runs[r].segment] = take_total(lanes);
        }
        if (target) encode(target, at, count, tile);
        if (target && residual) {
            decode(target, at, count, decoded);
            for (int i = 0; i < count; i++) residual[at + i] = tile[i] - decoded[i];
        }
    }
}

INLINE void descend(const Optimizer *optimizer, int count, const float *restrict published,
                    const float *restrict residual, const float *restrict momentum,
                    const float *restrict gradient, float *restrict new_momentum,
                    float *restrict exact, float *restrict change) {
    const Optimizer o = *optimizer;
    for (int i = 0; i < count; i++) {
        float buffer = o.momentum * momentum[i] + gradient[i];
        float direction = o.is_nesterov ? o.look_ahead * buffer + gradient[i] : buffer;
        new_momentum[i] = buffer;
        exact[i] = (published[i] + residual[i]) - o.learning_rate * direction;
        change[i] = exact[i] - published[i];
    }
}

INLINE void publish(int count, const float *restrict published, const float *restrict exact,
                    const float *restrict change, float *restrict new_published,
                    float *restrict new_residual) {
    for (int i = 0; i < count; i++) {
        float value = published[i] + change[i];
        new_published[i] = value;
        new_residual[i] = exact[i] - value;
    }
}

CLONED bool outer_step(const State *old, const Vector *gradient, const Optimizer *optimizer,
                       int64_t start, int64_t stop, const State *next, const Vector *update) {
    _Alignas(64) float decoded[TILE], exact[TILE], change[TILE];
    bool is_finite = true;
    int length = fit(fit(SHORT_TILE, gradient), update);
    for (int64_t at = start; at < stop; at += length) {
        int count = stop - at < length ? (int)(stop - at) : length;
        decode(gradient, at, count, decoded);
        descend(optimizer, count, old->published + at, old->residual + at, old->momentum + at,
                decoded, next->momentum + at, exact, change);
        encode(update, at, count, change);
        decode(update, at, count, change);
        publish(count, old->published + at, exact, change, next->published + at,
                next->residual + at);
        /* Any value that is not finite makes its residual so. */
        is_finite &= largest_magnitude(next->residual + at, count) < INFINITE;
    }
    return is_finite;
}
