/* Plain loops over one tile at a time, which the compiler vectorizes. */

#include "kernels.h"

#include <float.h>
#include <string.h>
#ifdef __SSE2__
#include <emmintrin.h>
#endif

#include "avx2.h"
#include "avx512.h"
#include "digest.h"

#ifdef AVX2
#define TARGET AVX2
#define NAMED(name) name##_avx2
#define SIMD(name) _mm256_##name
#define Reals __m256
#define Ints __m256i
#include "fused.h"
#endif

#ifdef AVX512
#define TARGET AVX512
#define NAMED(name) name##_avx512
#define SIMD(name) _mm512_##name
#define Reals __m512
#define Ints __m512i
#include "fused.h"
#endif

/* Calls the widest loop of fused.h that does any work, and returns how much that is. */
#define FUSED(name, ...) \
    (WITH_AVX512(name##_avx512(__VA_ARGS__)) ?: WITH_AVX2(name##_avx2(__VA_ARGS__)))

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

/* Functions that take or return `Floats` are always inlined, so their ABI does not matter. */
#pragma GCC diagnostic ignored "-Wpsabi"

/* A sum of squares has this many partial sums; element i belongs to number i % LANES. */
#define LANES 32
#define MAGNITUDE 0x7FFFFFFFu
#define INFINITE 0x7F800000u
#define LARGEST_BF16 0x1.FEp127f
#define INT2_STEP 1.375f

typedef uint16_t UnalignedWord __attribute__((aligned(1), may_alias));

/* Eight lanes. Left to itself, the compiler widens codes in a way that takes twice as long. */
typedef float Floats __attribute__((vector_size(32), aligned(1), may_alias));
typedef int32_t Integers __attribute__((vector_size(32)));
typedef uint32_t Naturals __attribute__((vector_size(32)));
#define WIDENED(p) ((Integers){(p)[0], (p)[1], (p)[2], (p)[3], (p)[4], (p)[5], (p)[6], (p)[7]})

/* Where decoded values go: a tile receives them times the factor, plus the addends if `adds`. */
typedef struct {
    float *tile;
    float factor;
    bool adds;
    const UnalignedFloat *addends;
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

/* -- memory ----------------------------------------------------------------------------------- */

/* Calls `function(index, width, ...)` for eight elements at a time, and then for the rest. */
#define BY_EIGHT(count, function, ...)                                \
    do {                                                              \
        int64_t i = 0;                                                \
        for (; i + 8 <= (count); i += 8) function(i, 8, __VA_ARGS__); \
        if (i < (count)) function(i, (count) % 8, __VA_ARGS__);       \
    } while (0)

/* Returns `width` values, followed by zeros. */
INLINE Floats load(const UnalignedFloat *values, int width) {
    if (width == 8) return *(const Floats *)values;
    Floats loaded = {0};
    memcpy(&loaded, values, (size_t)width * sizeof(float));
    return loaded;
}

/* Writes eight values to a sink, from an index on. */
INLINE void put(Floats values, Sink sink, int index) {
    values = sink.factor * values;
    if (sink.adds) values = *(const Floats *)(sink.addends + index) + values;
    *(Floats *)(sink.tile + index) = values;
}

/* Writes `width` values past the caches, so that the lines need not be read first. That only pays
 * within the loop that computes the values: a separate copy of a tile is no faster. */
INLINE void stream(UnalignedFloat *out, Floats values, int width) {
#ifdef __SSE2__
    if (width == 8 && (uintptr_t)out % 16 == 0) {
        _mm_stream_ps((float *)out, (__m128){values[0], values[1], values[2], values[3]});
        _mm_stream_ps((float *)out + 4, (__m128){values[4], values[5], values[6], values[7]});
        return;
    }
#endif
    if (width == 8) *(Floats *)out = values;
    for (int i = 0; width < 8 && i < width; i++) out[i] = values[i];
}

/* Makes streamed values visible to other threads. */
INLINE void finish_streams(void) {
#ifdef __SSE2__
    _mm_sfence();
#endif
}

INLINE void stream_copy(int64_t i, int width, UnalignedFloat *out, const UnalignedFloat *values) {
    stream(out + i, load(values + i, width), width);
}

/* Like `stream_copy`, but reads ahead in an input, so that memory works in both directions. */
INLINE void stream_and_prefetch(int64_t i, int width, UnalignedFloat *out, const float *values,
                                const UnalignedFloat *input) {
    prefetch(input + i);
    stream_copy(i, width, out, values);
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
    put(values * scale, sink, index);
}

INLINE void decode_block(Kind kind, int block, float scale, const uint8_t *restrict codes,
                         Sink sink, int start) {
    for (int i = 0; i < block_bytes(kind, block); i += 64) prefetch(codes + i);
#pragma GCC unroll 8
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

/* Like `_int2_scales` in reference.py. A block that is not finite keeps the scale of INT4. */
INLINE float int2_scale(int block, const float *values) {
    Floats sums = {0};
    for (int i = 0; i < block; i += 8) sums += (Floats)((Naturals)load(values + i, 8) & MAGNITUDE);
    float even = (sums[0] + sums[4]) + (sums[2] + sums[6]);
    float odd = (sums[1] + sums[5]) + (sums[3] + sums[7]);
    float scale = (even + odd) * (INT2_STEP / (float)block);
    float largest = float_of(largest_magnitude(values, block)), least = largest / 7.0f;
    scale = scale < largest ? scale : largest;
    scale = scale < LARGEST_BF16 ? scale : LARGEST_BF16;
    return scale > least ? scale : least;
}

INLINE uint16_t scale_of(Kind kind, int block, const float *values) {
    float top = kind == INT8 ? 127.0f : kind == INT4 ? 7.0f : 64.0f;
    float scale = kind == INT2 ? int2_scale(block, values)
                               : float_of(largest_magnitude(values, block)) / top;
    return to_bf16(scale < FLT_MIN ? FLT_MIN : scale);
}

INLINE void encode_block(Kind kind, int block, float scale, const float *restrict values,
                         uint8_t *restrict codes) {
    int half = block / 2;
    if (bits_of(scale) >= INFINITE) { /* Level 0 times this scale decodes to NaN. */
        memset(codes, kind == INT8 ? 0 : 0x88, (size_t)block_bytes(kind, block));
    } else if (kind == INT8) {
        int i = WITH_AVX2(avx2_to_int8(values, scale, codes, block));
        for (; i < block; i++) codes[i] = (uint8_t)to_level(kind, values[i] / scale);
    } else {
        int i = kind == E3M0 ? 0 : WITH_AVX2(avx2_to_int4(values, scale, codes, half));
        for (; i < half; i++) {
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

/* Calls a function with a constant kind and, for the usual size, a constant block.
 * INT2 is read as INT4. */
#define WITH_BLOCK(function, kind, vector, ...)                                       \
    ((vector)->block == USUAL_BLOCK ? function(kind, USUAL_BLOCK, vector, __VA_ARGS__) \
                                    : function(kind, (vector)->block, vector, __VA_ARGS__))
#define SPECIALIZED(function, vector, ...)                                    \
    ((vector)->kind == INT8   ? WITH_BLOCK(function, INT8, vector, __VA_ARGS__) \
     : (vector)->kind == E3M0 ? WITH_BLOCK(function, E3M0, vector, __VA_ARGS__) \
                              : WITH_BLOCK(function, INT4, vector, __VA_ARGS__))

/* -- tiles ------------------------------------------------------------------------------------ */

/* Returns eight bf16 values, and fetches those that are needed later. */
INLINE Floats load_bf16(const UnalignedWord *words) {
    prefetch(words);
    return (Floats)((Naturals)WIDENED(words) << 16);
}

INLINE void decode_to(const Vector *vector, int64_t at, int count, Sink sink) {
    float *out = sink.tile;
    const UnalignedFloat *addends = sink.addends;
    if (vector->kind == FP32) {
        const UnalignedFloat *restrict values = (const UnalignedFloat *)vector->codes + at;
        if (sink.adds || sink.factor != 1.0f)
            for (int i = 0; i < count; i++)
                out[i] = sink.adds ? addends[i] + sink.factor * values[i] : sink.factor * values[i];
        else
            memcpy(out, values, (size_t)count * sizeof *out); /* keeps the bits of any NaN */
    } else if (vector->kind == BF16) {
        const UnalignedWord *restrict words = (const UnalignedWord *)vector->codes + at;
        int i = 0;
#pragma GCC unroll 4
        for (; i + 8 <= count; i += 8) put(load_bf16(words + i), sink, i);
        for (; i < count; i++) {
            float value = sink.factor * from_bf16(words[i]);
            out[i] = sink.adds ? addends[i] + value : value;
        }
    } else {
        SPECIALIZED(decode_blocks, vector, at, count, sink);
    }
}

/* Sets a tile to `count` elements from index `at` on, times a factor. It may pad the last block. */
CLONED static void decode(const Vector *vector, int64_t at, int count, float factor, float *tile) {
    decode_to(vector, at, count, (Sink){tile, factor, false, NULL});
}

/* Like `decode`, but adds the addends, which may be the tile itself. */
CLONED static void accumulate(const Vector *vector, int64_t at, int count, float factor,
                              const UnalignedFloat *addends, float *tile) {
    decode_to(vector, at, count, (Sink){tile, factor, true, addends});
}

/* Sets a tile to the sum of two bf16 vectors times their factors. `count` is a multiple of 8. */
CLONED static void add_pair(const Vector *a, float first, const Vector *b, float second, int64_t at,
                            int count, float *restrict tile) {
    const UnalignedWord *x = (const UnalignedWord *)a->codes + at;
    const UnalignedWord *y = (const UnalignedWord *)b->codes + at;
#pragma GCC unroll 4
    for (int i = 0; i < count; i += 8)
        *(Floats *)(tile + i) = first * load_bf16(x + i) + second * load_bf16(y + i);
}

/* Encodes `count` elements from index `at` on. `tile` is whole, and is padded with zeros here. */
CLONED static void encode(const Vector *vector, int64_t at, int count, float *restrict tile) {
    if (vector->kind == FP32) {
        BY_EIGHT(count, stream_copy, (UnalignedFloat *)vector->codes + at, tile);
    } else if (vector->kind == BF16) {
        UnalignedWord *words = (UnalignedWord *)vector->codes + at;
        for (int i = 0; i < count; i += 32) prefetch(words + i);
        int i = WITH_AVX2(avx2_to_bf16(tile, (uint8_t *)words, count));
        for (; i < count; i++) words[i] = to_bf16(tile[i]);
    } else if (count < TILE || !WITH_AVX512(avx512_to_int8(vector, at, tile))) {
        for (int i = count; i % vector->block; i++) tile[i] = 0.0f;
        if (vector->kind == INT2)
            WITH_BLOCK(encode_blocks, INT2, vector, at, count, tile);
        else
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

INLINE void multiply(float *tile, const Factors *factors, Run run) {
    float factor = factor_of(factors, run.segment);
    if (factor == 1.0f) return;
    for (int i = run.from; i < run.to; i++) tile[i] *= factor;
}

INLINE const UnalignedFloat *floats_of(const Term *term, int64_t at) {
    return (const UnalignedFloat *)term->vector.codes + at;
}

/* Sets a tile to the sum of the first terms, within one segment. Returns how many it took.
 * Terms in fp32 are read in the same loop as their neighbors, which keeps the memory busy. */
INLINE int begin_sum(const Sum *sum, int64_t at, int count, Run run, float *restrict tile) {
    const Term *terms = sum->terms;
    float first = factor_of(&terms[0].factors, run.segment);
    if (sum->num_terms >= 3 && terms[0].vector.kind == FP32 && terms[1].vector.kind == FP32 &&
        terms[2].vector.kind == FP32) {
        const UnalignedFloat *a = floats_of(terms, at), *b = floats_of(terms + 1, at),
                             *c = floats_of(terms + 2, at);
        float second = factor_of(&terms[1].factors, run.segment);
        float third = factor_of(&terms[2].factors, run.segment);
        for (int i = 0; i < count; i++) tile[i] = first * a[i] + second * b[i] + third * c[i];
        return 3;
    }
    if (sum->num_terms >= 2 && terms[0].vector.kind == BF16 && terms[1].vector.kind == BF16 &&
        count % 8 == 0) {
        float second = factor_of(&terms[1].factors, run.segment);
        add_pair(&terms[0].vector, first, &terms[1].vector, second, at, count, tile);
        return 2;
    }
    /* Whole blocks are decoded, so a partial one would read past the end of the addends. */
    if (sum->num_terms >= 2 && terms[0].vector.kind == FP32 && first == 1.0f &&
        (count & (fit(1, &terms[1].vector) - 1)) == 0) {
        float second = factor_of(&terms[1].factors, run.segment);
        accumulate(&terms[1].vector, at, count, second, floats_of(terms, at), tile);
        return 2;
    }
    decode(&terms[0].vector, at, count, first, tile);
    return 1;
}

INLINE void evaluate(const Sum *sum, int64_t at, int count, const Run *runs, int num_runs,
                     float *tile) {
    const Term *term = sum->terms, *end = term + sum->num_terms;
    if (num_runs == 1) {
        if (count == TILE && WITH_AVX512(avx512_evaluate(sum, runs[0].segment, at, tile))) return;
        for (term += begin_sum(sum, at, count, runs[0], tile); term < end; term++)
            accumulate(&term->vector, at, count, factor_of(&term->factors, runs->segment), tile,
                       tile);
    }
    for (; term < end; term++) { /* A tile with several segments needs a pass for its factors. */
        _Alignas(64) float decoded[TILE];
        float *values = term == sum->terms ? tile : decoded;
        decode(&term->vector, at, count, 1.0f, values);
        for (int r = 0; r < num_runs; r++) multiply(values, &term->factors, runs[r]);
        for (int i = 0; values != tile && i < count; i++) tile[i] += decoded[i];
    }
    for (int r = 0; r < num_runs; r++) multiply(tile, &sum->scale, runs[r]);
}

/* -- norms ------------------------------------------------------------------------------------ */

INLINE void add_squares(double *restrict lanes, const float *restrict tile, Run run) {
    if (run.to - run.from == TILE && WITH_AVX512(avx512_add_squares(lanes, tile))) return;
    int i = run.from;
    for (; i < run.to && i % LANES; i++) lanes[i % LANES] += (double)tile[i] * tile[i];
    i += WITH_AVX2(avx2_add_squares(lanes, tile + i, run.to - i));
    if (i == run.to) return;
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

/* Whether a run of a sum is just one vector of integer levels, whose norm needs no decoding. */
INLINE bool is_levels(const Sum *sum, Run run) {
    const Term *term = sum->terms;
    return sum->num_terms == 1 && term->vector.block && term->vector.kind != E3M0 &&
           factor_of(&term->factors, run.segment) == 1.0f &&
           factor_of(&sum->scale, run.segment) == 1.0f;
}

/* Reads the codes in words of 16 bits, which hold the sum of their levels' squares too. */
INLINE uint32_t squared_levels(Kind kind, int block, const uint8_t *codes) {
    const int bits = kind == INT8 ? 8 : 4, half = 1 << (bits - 1);
    uint32_t total = 0;
#pragma GCC unroll 1
    for (int i = 0; i < block_bytes(kind, block) / 2; i++) {
        uint16_t word = ((const UnalignedWord *)codes)[i] ^ (kind == INT8 ? 0x8080 : 0), sum = 0;
        for (int shift = 0; shift < 16; shift += bits) {
            int16_t level = (int16_t)(((word >> shift) & (2 * half - 1)) - half);
            sum += (uint16_t)(level * level);
        }
        total += sum;
    }
    return total;
}

/* Returns the sum of squares of the elements `from` to `to` in the block that starts at `at`. */
CLONED static double squared_values(const Vector *vector, int64_t at, int from, int to) {
    _Alignas(64) float values[TILE];
    _Alignas(64) double lanes[LANES] = {0};
    decode(vector, at, vector->block, 1.0f, values);
    add_squares(lanes, values, (Run){0, from, to});
    return take_total(lanes);
}

/* Adds the exact sum of squares of each block's part of a run to `total`. */
INLINE void add_block_squares(Kind kind, int block, const Vector *vector, int64_t at, Run run,
                              double *total) {
    for (int first = run.from / block * block; first < run.to; first += block) {
        int from = run.from > first ? run.from - first : 0;
        int to = run.to < first + block ? run.to - first : block;
        int64_t index = (at + first) / block;
        const uint8_t *codes = vector->codes + index * block_bytes(kind, block);
        double scale = from_bf16(((const UnalignedWord *)vector->scales)[index]);
        /* From a scale of 2^120 on, a value may overflow, and the sum must then be infinite. */
        if (to - from == block && scale * scale < 0x1p240)
            *total += scale * scale * squared_levels(kind, block, codes);
        else
            *total += squared_values(vector, at + first, from, to);
    }
}

/* -- ranges ----------------------------------------------------------------------------------- */

/* Sums with an fp32 term wait for memory. The others compute, and gain from fewer calls. */
INLINE int tile_length(const Sum *sum, const Vector *target) {
    int length = SHORT_TILE;
    bool has_floats = false;
    for (int64_t i = 0; i < sum->num_terms; i++) {
        length = fit(length, &sum->terms[i].vector);
        has_floats |= sum->terms[i].vector.kind == FP32;
    }
    return has_floats ? fit(length, target) : TILE;
}

CLONED void copy(const uint8_t *source, uint8_t *target, int64_t num_bytes) {
    int64_t at = FUSED(copy, source, target, num_bytes), count = (num_bytes - at) / 4;
    BY_EIGHT(count, stream_copy, (UnalignedFloat *)(target + at),
             (const UnalignedFloat *)(source + at));
    for (int64_t i = at + 4 * count; i < num_bytes; i++) target[i] = source[i];
    finish_streams();
}

CLONED void carry_over(float *restrict values, const float *restrict pushed,
                       const float *restrict published, int64_t length) {
    enum { LINE = 16 }; /* the elements in a line of the cache */
    int64_t at = 0;
    for (; at + LINE <= length; at += LINE) {
        prefetch(values + at);
        prefetch(pushed + at);
        prefetch(published + at);
        for (int i = 0; i < LINE; i++)
            values[at + i] = (values[at + i] - pushed[at + i]) + published[at + i];
    }
    for (; at < length; at++) values[at] = (values[at] - pushed[at]) + published[at];
}

CLONED bool eliminate(double *rows, int64_t size) {
    int64_t width = 2 * size;
    for (int64_t i = 0; i < size; i++) {
        double *pivot = rows + i * width;
        if (!(pivot[i] > 0)) return false;
        double root = __builtin_sqrt(pivot[i]);
        for (int64_t k = 0; k < width; k++) pivot[k] /= root;
        for (int64_t j = i + 1; j < size; j++) {
            double factor = pivot[j];
            for (int64_t k = 0; k < width; k++) rows[j * width + k] -= factor * pivot[k];
        }
    }
    return true;
}

CLONED void combine(const Sum *sum, int64_t start, int64_t stop, const Vector *target,
                    float *residual, double *squares, uint8_t *digests) {
    _Alignas(64) float tile[TILE] = {0}, decoded[TILE];
    _Alignas(64) double lanes[LANES] = {0};
    Run runs[TILE];
    int64_t segment = 0;
    uint64_t accumulators[WORDS] = {0};
    int length = tile_length(sum, target);
    if (target && residual && !squares && !digests)
        start += FUSED(push, sum, start, stop, *target, residual);
    if (target && digests && !squares && !residual)
        start += FUSED(update, sum, start, stop, *target, accumulators, digests);
    for (int64_t at = start; at < stop; at += length) {
        int count = stop - at < length ? (int)(stop - at) : length;
        int num_runs = split(sum->ends, &segment, at, count, runs);
        bool needs_values = target || digests;
        for (int r = 0; r < num_runs; r++) needs_values |= !is_levels(sum, runs[r]);
        if (needs_values) evaluate(sum, at, count, runs, num_runs, tile);
        for (int r = 0; squares && r < num_runs; r++) {
            if (is_levels(sum, runs[r]))
                SPECIALIZED(add_block_squares, &sum->terms->vector, at, runs[r], lanes);
            else
                add_squares(lanes, tile, runs[r]);
            if (sum->ends[runs[r].segment] == at + runs[r].to)
                squares[runs[r].segment] = take_total(lanes);
        }
        if (digests) hash(accumulators, at, count, tile, digests);
        if (target && target->kind == FP32 && sum->terms->vector.kind == FP32)
            BY_EIGHT(count, stream_and_prefetch, (UnalignedFloat *)target->codes + at, tile,
                     floats_of(sum->terms, at));
        else if (target)
            encode(target, at, count, tile);
        if (target && residual) {
            decode(target, at, count, 1.0f, decoded);
            for (int i = 0; i < count; i++) residual[at + i] = tile[i] - decoded[i];
        }
    }
    finish_streams();
}

INLINE State state_from(const State *state, int64_t at) {
    return (State){state->published + at, state->residual + at, state->momentum + at};
}

/* Replaces the gradient in `tile` with the change that would make the published copy exact. */
INLINE void descend(int64_t i, int width, Optimizer o, State old, State next, float *tile,
                    float *exact) {
    prefetch(old.published + i);
    prefetch(old.residual + i);
    prefetch(old.momentum + i);
    Floats gradient = load(tile + i, width), published = load(old.published + i, width);
    Floats buffer = o.momentum * load(old.momentum + i, width) + gradient;
    Floats direction = buffer;
    if (o.is_nesterov) direction = o.look_ahead * buffer + gradient;
    Floats moved = (published + load(old.residual + i, width)) - o.learning_rate * direction;
    stream(next.momentum + i, buffer, width);
    *(Floats *)(exact + i) = moved;
    *(Floats *)(tile + i) = moved - published;
}

/* Replaces the decoded update in `tile` with the new published copy. Any value that is not finite
 * makes its residual so, and sets bits in `flaws`. */
INLINE void publish(int64_t i, int width, State old, State next, float *tile, const float *exact,
                    Integers *flaws) {
    Floats published = load(old.published + i, width) + load(tile + i, width);
    Floats residual = load(exact + i, width) - published;
    stream(next.published + i, published, width);
    stream(next.residual + i, residual, width);
    *(Floats *)(tile + i) = published;
    *flaws |= (Integers)(residual - residual);
}

CLONED bool outer_step(const State *old, const Vector *gradient, const Optimizer *optimizer,
                       int64_t start, int64_t stop, const State *next, const Vector *update,
                       uint8_t *digests) {
    _Alignas(64) float tile[TILE], exact[TILE];
    const Optimizer settings = *optimizer;
    uint64_t accumulators[WORDS] = {0};
    Integers flaws = {0};
    int length = fit(fit(SHORT_TILE, gradient), update);
    start += FUSED(step, *old, *gradient, settings, start, stop, *next, *update, accumulators,
                   digests);
    for (int64_t at = start; at < stop; at += length) {
        int count = stop - at < length ? (int)(stop - at) : length;
        State from = state_from(old, at), to = state_from(next, at);
        decode(gradient, at, count, 1.0f, tile);
        BY_EIGHT(count, descend, settings, from, to, tile, exact);
        encode(update, at, count, tile);
        if (update->kind != FP32) decode(update, at, count, 1.0f, tile);
        BY_EIGHT(count, publish, from, to, tile, exact, &flaws);
        if (digests) hash(accumulators, at, count, tile, digests);
    }
    finish_streams();
    return !memcmp(&flaws, &(Integers){0}, sizeof flaws);
}
