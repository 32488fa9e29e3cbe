/* The loops that the compiler vectorizes badly, written for AVX2.
 *
 * Each gives the same bits as the portable loop at its call site. Defining PORTABLE leaves them
 * out, so that those loops can be tested on any processor. */

#ifndef DILOCO_AVX2_H
#define DILOCO_AVX2_H

#if !defined(__x86_64__) || defined(PORTABLE)
#define WITH_AVX2(call) 0
#else

#include <float.h>
#include <immintrin.h>
#include <string.h>

#include "kernels.h"

/* Returns how many items a call has processed, or 0 if the processor cannot run it. The caller's
 * own loop does the rest. */
#define WITH_AVX2(call) \
    (__builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma") ? (call) : 0)
#define AVX2 static inline __attribute__((target("avx2,fma")))
#define AVX2_INLINE AVX2 __attribute__((always_inline))
#define UNROLLED _Pragma("GCC unroll 16")

AVX2 __m256i load_bits(const void *from) { return _mm256_loadu_si256(from); }

/* Adds stripes of eight words to XXH3's sums and products. The key advances by one word each. */
AVX2 int avx2_hash_stripes(uint64_t *sums, uint64_t *products, const uint8_t *stripes,
                           const uint8_t *key, int count) {
    for (int half = 0; half < 2; half++) {
        __m256i sum = load_bits(sums + 4 * half), product = load_bits(products + 4 * half);
#pragma GCC unroll 4
        for (int i = 0; i < count; i++) {
            __m256i words = load_bits(stripes + 64 * i + 32 * half);
            __m256i keyed = words ^ load_bits(key + 8 * i + 32 * half);
            __m256i high = _mm256_srli_epi64(keyed, 32);
            sum = _mm256_add_epi64(sum, words);
            product = _mm256_add_epi64(product, _mm256_mul_epu32(keyed, high));
        }
        _mm256_storeu_si256((void *)(sums + 4 * half), sum);
        _mm256_storeu_si256((void *)(products + 4 * half), product);
    }
    return count;
}

AVX2 __m256i rounded_to_bf16(__m256 values) {
    __m256i bits = _mm256_castps_si256(values);
    __m256i odd = _mm256_srli_epi32(bits, 16) & _mm256_set1_epi32(1);
    __m256i bias = _mm256_add_epi32(odd, _mm256_set1_epi32(0x7FFF));
    return _mm256_srli_epi32(_mm256_add_epi32(bits, bias), 16);
}

/* Returns the scale of the usual block that starts at element `at`. */
INLINE float scale_at(const Vector *vector, int64_t at) {
    uint16_t word;
    memcpy(&word, vector->scales + at / USUAL_BLOCK * sizeof word, sizeof word);
    uint32_t bits = (uint32_t)word << 16;
    float scale;
    memcpy(&scale, &bits, sizeof scale);
    return scale;
}

/* Writes the scale of a block from the largest magnitudes, unless one is not finite. */
AVX2_INLINE bool write_scale_avx2(const Vector *vector, int64_t at, __m256i largest) {
    largest = _mm256_max_epi32(largest, _mm256_permute2x128_si256(largest, largest, 1));
    largest = _mm256_max_epi32(largest, _mm256_shuffle_epi32(largest, 0x4E));
    largest = _mm256_max_epi32(largest, _mm256_shuffle_epi32(largest, 0xB1));
    if (!(((__m256)largest)[0] <= FLT_MAX)) return false;
    const float top = vector->kind == INT8 ? 127.0f : 7.0f;
    __m256 scale = _mm256_max_ps((__m256)largest / top, _mm256_set1_ps(FLT_MIN));
    uint16_t word = (uint16_t)rounded_to_bf16(scale)[0];
    memcpy(vector->scales + at / USUAL_BLOCK * sizeof word, &word, sizeof word);
    return true;
}

/* Rounds values to bf16. It stops before the first NaN. */
AVX2 int avx2_to_bf16(const float *values, uint8_t *words, int count) {
    int i = 0;
    for (; i + 16 <= count; i += 16) {
        __m256 a = _mm256_loadu_ps(values + i), b = _mm256_loadu_ps(values + i + 8);
        if (_mm256_movemask_ps(_mm256_cmp_ps(a, b, _CMP_UNORD_Q))) break;
        __m256i packed = _mm256_packus_epi32(rounded_to_bf16(a), rounded_to_bf16(b));
        _mm256_storeu_si256((void *)(words + 2 * i), _mm256_permute4x64_epi64(packed, 0xD8));
    }
    return i;
}

/* Returns 32 levels as signed bytes. */
AVX2 __m256i narrowed(const __m256i *x) {
    __m256i low = _mm256_packs_epi32(x[0], x[1]), high = _mm256_packs_epi32(x[2], x[3]);
    /* Packing interleaves the two halves of its inputs. */
    __m256i order = _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7);
    return _mm256_permutevar8x32_epi32(_mm256_packs_epi16(low, high), order);
}

/* Returns the integers nearest to 32 values over a scale, as signed bytes. */
AVX2 __m256i levels_of(const float *values, float scale) {
    __m256i x[4];
    for (int i = 0; i < 4; i++) x[i] = _mm256_cvtps_epi32(_mm256_loadu_ps(values + 8 * i) / scale);
    return narrowed(x);
}

/* Writes 32 bytes of INT4 codes from the levels of their low and high halves. */
AVX2 void store_int4(uint8_t *codes, __m256i low, __m256i high) {
    const __m256i zero_level = _mm256_set1_epi8(8);
    high = _mm256_slli_epi16(_mm256_add_epi8(high, zero_level), 4);
    _mm256_storeu_si256((void *)codes, _mm256_add_epi8(low, zero_level) | high);
}

/* Writes the INT4 codes of a usual block from its levels. */
AVX2_INLINE void write_levels_avx2(const Vector *vector, int64_t at, const __m256i *levels) {
    prefetch(vector->codes + at / 2);
    for (int i = 0; i < 2; i++)
        store_int4(vector->codes + at / 2 + 32 * i, narrowed(levels + 4 * i),
                   narrowed(levels + 8 + 4 * i));
}

AVX2_INLINE __m128i load_codes_avx2(const uint8_t *codes) { return _mm_loadu_si64(codes); }

AVX2_INLINE bool is_zero_avx2(__m256i bits) { return _mm256_testz_si256(bits, bits); }

/* Writes `count` bytes of INT8 codes. */
AVX2 int avx2_to_int8(const float *values, float scale, uint8_t *codes, int count) {
    int i = 0;
    for (; i + 32 <= count; i += 32)
        _mm256_storeu_si256((void *)(codes + i), levels_of(values + i, scale));
    return i;
}

/* Writes `count` bytes of INT4 codes, for a block of twice as many values. */
AVX2 int avx2_to_int4(const float *values, float scale, uint8_t *codes, int count) {
    int i = 0;
    for (; i + 32 <= count; i += 32)
        store_int4(codes + i, levels_of(values + i, scale), levels_of(values + count + i, scale));
    return i;
}

/* Adds the square of value i to lane i % 32. The square of an fp32 value is exact in fp64, so
 * fusing it with the addition changes no bit. */
AVX2 int avx2_add_squares(double *lanes, const float *values, int count) {
    __m256d sums[8];
    int i = 0;
    for (int k = 0; k < 8; k++) sums[k] = _mm256_loadu_pd(lanes + 4 * k);
    for (; i + 32 <= count; i += 32) {
        for (int k = 0; k < 8; k++) {
            __m256d x = _mm256_cvtps_pd(_mm_loadu_ps(values + i + 4 * k));
            sums[k] = _mm256_fmadd_pd(x, x, sums[k]);
        }
    }
    for (int k = 0; k < 8; k++) _mm256_storeu_pd(lanes + 4 * k, sums[k]);
    return i;
}

#endif
#endif
