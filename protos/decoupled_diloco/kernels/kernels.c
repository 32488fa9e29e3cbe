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

/* Eight lanes. Left to itself, the compiler widens codes in a way that takes twice as long. */
typedef float Floats __attribute__((vector_size(32), aligned(4), may_alias));
typedef int32_t Integers __attribute__((vector_size(32)));
#define WIDENED(p) ((Integers){(p)[0], (p)[1], (p)[2], (p)[3], (p)[4], (p)[5], (p)[6], (p)[7]})

/* Where decoded values go: times the factor, they replace those of a tile or are added to them. */
typedef struct {
    float *tile;
    float factor;
    bool adds;
} Sink;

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

/* -- blocks ----------------------------------------------------------------------------------- */

INLINE int block_bytes(Kind kind, int block) { return kind == INT8 ? block : block / 2; }

/* Writes the values of eight levels to a sink, from an index on. */
INLINE void emit(Kind kind, const Integers *levels, float scale, Sink sink, int index) {
    Floats values = __builtin_convertvector(*levels, Floats);
    if (kind == E3M0) {
        Integers signs = (Integers)values & INT32_MIN;
        Integers sizes = __builtin_convertvector((Floats)((Integers)values ^ signs), Integers);
        values = (Floats)((((sizes + 126) << 23) | signs) & (sizes != 0));
    }
    values = sink.factor * (values * scale);
    Floats *out = (Floats *)(sink.tile + index);
    if (sink.adds) *out += values;
    else *out = values;
}

INLINE void decode_block(Kind kind, int block, float scale, const uint8_t *restrict codes,
                         Sink sink, int start) {
    for (int i = 0; i < block_bytes(kind, block); i += 8) {
        if (kind == INT8) {
            Integers levels = WIDENED((const int8_t *)codes + i);
            emit(kind, &levels, scale, sink, start + i);
        } else {
            Integers pairs = WIDENED(codes + i), low = (pairs & 15) - 8, high = (pairs >> 4) - 8;
            emit(kind, &low, scale, sink, start + i);
            emit(kind, &high, scale, sink, start + block / 2 + i);
        }
    }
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
                          Sink sink) {
    const UnalignedWord *scales = (const UnalignedWord *)vector->scales + at / block;
    const uint8_t *codes = vector->codes + at / block * block_bytes(kind, block);
    for (int i = 0; i * block < count; i++)
        decode_block(kind, block, from_bf16(scales[i]), codes + i * block_bytes(kind, block), sink,
                     i * block);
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

INLINE void decode_to(const Vector *vector, int64_t at, int count, Sink sink) {
    float *restrict out = sink.tile;
    if (vector->kind == FP32) {
        const UnalignedFloat *restrict values = (const UnalignedFloat *)vector->codes + at;
        if (sink.adds || sink.factor != 1.0f)
            for (int i = 0; i < count; i++)
                out[i] = sink.adds ? out[i] + sink.factor * values[i] : sink.factor * values[i];
        else
            memcpy(out, values, (size_t)count * sizeof *out); /* keeps the bits of any NaN */
    } else if (vector->kind == BF16) {
        const UnalignedWord *restrict words = (const UnalignedWord *)vector->codes + at;
        for (int i = 0; i < count; i++) {
            float value = sink.factor * from_bf16(words[i]);
            out[i] = sink.adds ? out[i] + value : value;
        }
    } else {
        SPECIALIZED(decode_blocks, vector, at, count, sink);
    }
}

/* Sets a tile to `count` elements from index `at` on, times a factor. It may pad the last block. */
CLONED static void decode(const Vector *vector, int64_t at, int count, float factor, float *tile) {
    decode_to(vector, at, count, (Sink){tile, factor, false});
}

/* Like `decode`, but adds to the tile. */
CLONED static void accumulate(const Vector *vector, int64_t at, int count, float factor,
                              float *tile) {
    decode_to(vector, at, count, (Sink){tile, factor, true});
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

INLINE void evaluate(const Sum *sum, int64_t at, int count, const Run *runs, int num_runs,
                     float *restrict tile) {
    _Alignas(64) float decoded[TILE];
    for (const Term *term = sum->terms; term < sum->terms + sum->num_terms; term++) {
        bool is_first = term == sum->terms;
        if (num_runs == 1) {
            float factor = factor_of(&term->factors, runs[0]);
            if (is_first) decode(&term->vector, at, count, factor, tile);
            else accumulate(&term->vector, at, count, factor, tile);
            continue;
        }
        float *values = is_first ? tile : decoded;
        decode(&term->vector, at, count, 1.0f, values);
        for (int r = 0; r < num_runs; r++) multiply(values, &term->factors, runs[r]);
        for (int i = 0; !is_first && i < count; i++) tile[i] += decoded[i];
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
    _Alignas(64) float tile[TILE] = {0}, decoded[TILE];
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
            decode(target, at, count, 1.0f, decoded);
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
        decode(gradient, at, count, 1.0f, decoded);
        descend(optimizer, count, old->published + at, old->residual + at, old->momentum + at,
                decoded, next->momentum + at, exact, change);
        encode(update, at, count, change);
        decode(update, at, count, 1.0f, change);
        publish(count, old->published + at, exact, change, next->published + at,
                next->residual + at);
        /* Any value that is not finite makes its residual so. */
        is_finite &= largest_magnitude(next->residual + at, count) < INFINITE;
    }
    return is_finite;
}
