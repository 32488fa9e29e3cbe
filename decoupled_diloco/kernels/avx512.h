/* The merge of INT4 pushes in AVX-512, and the operations that fused.h needs in that width.
 *
 * The merge reads only half a byte per element and push, so arithmetic bounds it, not memory. Each
 * loop gives the same bits as the general code at its call site. Defining WITHOUT_AVX512 leaves
 * them out, so that the AVX2 loops can be tested on a processor that has both. */

#ifndef DILOCO_AVX512_H
#define DILOCO_AVX512_H

#include "avx2.h"

#if !defined(AVX2) || defined(WITHOUT_AVX512)
#define WITH_AVX512(call) 0
#else

/* Like WITH_AVX2. A call that returns a bool does all of its work or none. */
#define WITH_AVX512(call) (__builtin_cpu_supports("avx512f") ? (call) : 0)
#define AVX512 static inline __attribute__((target("avx512f,avx2,fma")))
#define AVX512_INLINE AVX512 __attribute__((always_inline))

#define REGISTERS (USUAL_BLOCK / 16)

AVX512_INLINE __m128i load_codes_avx512(const uint8_t *codes) {
    return _mm_loadu_si128((const void *)codes);
}

AVX512_INLINE bool is_zero_avx512(__m512i bits) { return !_mm512_test_epi32_mask(bits, bits); }

AVX512_INLINE bool write_scale_avx512(const Vector *vector, int64_t at, __m512i largest) {
    __m256i low = _mm512_castsi512_si256(largest), high = _mm512_extracti64x4_epi64(largest, 1);
    return write_scale_avx2(vector, at, _mm256_max_epi32(low, high));
}

AVX512_INLINE void write_levels_avx512(const Vector *vector, int64_t at, const __m512i *levels) {
    prefetch(vector->codes + at / 2);
    UNROLLED for (int k = 0; k < REGISTERS / 2; k++) {
        __m512i pairs = _mm512_add_epi32(levels[k], _mm512_slli_epi32(levels[k + 4], 4));
        __m128i codes = _mm512_cvtepi32_epi8(_mm512_add_epi32(pairs, _mm512_set1_epi32(0x88)));
        _mm_storeu_si128((void *)(vector->codes + at / 2 + 16 * k), codes);
    }
}

/* Decodes a block times a factor. It has only 16 different values, which one register holds, and a
 * permutation looks them up by the low four bits of each lane. */
AVX512_INLINE void look_up(const Term *term, int64_t segment, int64_t at, __m512 *values) {
    const __m512 levels = {-8, -7, -6, -5, -4, -3, -2, -1, 0, 1, 2, 3, 4, 5, 6, 7};
    const uint8_t *codes = term->vector.codes + at / 2;
    __m512 table = factor_of(&term->factors, segment) * (levels * scale_at(&term->vector, at));
    prefetch(codes);
    UNROLLED for (int k = 0; k < REGISTERS / 2; k++) {
        __m512i pairs = _mm512_cvtepu8_epi32(load_codes_avx512(codes + 16 * k));
        values[k] = _mm512_permutexvar_ps(pairs, table);
        values[k + REGISTERS / 2] = _mm512_permutexvar_ps(_mm512_srli_epi32(pairs, 4), table);
    }
}

/* Sets a tile within one segment to a sum of vectors in INT4 or INT2. */
AVX512 bool avx512_evaluate(const Sum *sum, int64_t segment, int64_t at, float *restrict tile) {
    const Term *terms = sum->terms, *end = terms + sum->num_terms;
    for (const Term *term = terms; term < end; term++)
        if (!is_usual(&term->vector, INT4) && !is_usual(&term->vector, INT2)) return false;
    const float scale = factor_of(&sum->scale, segment);
    for (int i = 0; i < TILE; i += USUAL_BLOCK) {
        __m512 totals[REGISTERS], values[REGISTERS];
        look_up(terms, segment, at + i, totals);
        for (const Term *term = terms + 1; term < end; term++) {
            look_up(term, segment, at + i, values);
            UNROLLED for (int k = 0; k < REGISTERS; k++) totals[k] += values[k];
        }
        UNROLLED for (int k = 0; k < REGISTERS; k++)
            _mm512_storeu_ps(tile + i + 16 * k, totals[k] * scale);
    }
    return true;
}

/* Like `avx2_add_squares`, for a tile. */
AVX512 bool avx512_add_squares(double *lanes, const float *tile) {
    __m512d sums[4];
    UNROLLED for (int k = 0; k < 4; k++) sums[k] = _mm512_loadu_pd(lanes + 8 * k);
    for (int i = 0; i < TILE; i += 32) {
        UNROLLED for (int k = 0; k < 4; k++) {
            __m512d x = _mm512_cvtps_pd(_mm256_loadu_ps(tile + i + 8 * k));
            sums[k] = _mm512_fmadd_pd(x, x, sums[k]);
        }
    }
    UNROLLED for (int k = 0; k < 4; k++) _mm512_storeu_pd(lanes + 8 * k, sums[k]);
    return true;
}

/* Encodes a tile of finite values in INT8. */
AVX512 bool avx512_to_int8(const Vector *vector, int64_t at, const float *tile) {
    if (!is_usual(vector, INT8)) return false;
    for (int i = 0; i < TILE; i += USUAL_BLOCK) {
        __m512i largest = {0};
        UNROLLED for (int k = 0; k < REGISTERS; k++) {
            __m512 magnitudes = _mm512_abs_ps(_mm512_loadu_ps(tile + i + 16 * k));
            largest = _mm512_max_epi32(largest, (__m512i)magnitudes);
        }
        if (!write_scale_avx512(vector, at + i, largest)) return false;
    }
    for (int i = 0; i < TILE; i += USUAL_BLOCK) {
        const float scale = scale_at(vector, at + i);
        UNROLLED for (int k = 0; k < REGISTERS; k++) {
            uint8_t *codes = vector->codes + at + i + 16 * k;
            if (k % 4 == 0) prefetch(codes);
            __m512i levels = _mm512_cvtps_epi32(_mm512_loadu_ps(tile + i + 16 * k) / scale);
            _mm_storeu_si128((void *)codes, _mm512_cvtepi32_epi8(levels));
        }
    }
    return true;
}

#endif
#endif
