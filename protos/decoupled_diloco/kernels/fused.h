/* The push, the outer step and the update in INT4 with the usual block, each as one AVX2 loop.
 *
 * The general code in kernels.c gives the same bits in several passes over a tile, with twice as
 * many instructions. Each function here returns the number of elements that it has finished, in
 * whole tiles. It leaves other formats, and values that are not finite, to the general code.
 *
 * Some inputs are prefetched during the rounding, so that memory stays busy in both phases. */

#ifndef DILOCO_FUSED_H
#define DILOCO_FUSED_H

#include <float.h>

#include "avx2.h"
#include "digest.h"

#ifdef AVX2

#define AVX2_INLINE AVX2 __attribute__((always_inline))
#define BLOCKS (SHORT_TILE / USUAL_BLOCK)
#define UNROLLED _Pragma("GCC unroll 16")

INLINE bool is_usual(const Vector *vector, Kind kind) {
    return vector->kind == kind && vector->block == USUAL_BLOCK;
}

INLINE bool is_one(const Factors *factors) {
    return factors->is_uniform && factors->values[0] == 1.0f;
}

INLINE bool can_stream_to(const void *output) { return (uintptr_t)output % 32 == 0; }

AVX2_INLINE __m256 read_at(const void *values, int64_t at) {
    return (__m256)load_bits((const uint8_t *)values + 4 * at);
}

/* Returns eight values from index `at + i` on, and prefetches once per cache line. */
AVX2_INLINE __m256 read_ahead(const void *values, int64_t at, int i) {
    if (i % 16 == 0) prefetch((const uint8_t *)values + 4 * (at + i));
    return read_at(values, at + i);
}

AVX2_INLINE __m256 scale_at(const Vector *vector, int64_t at) {
    uint16_t word;
    memcpy(&word, vector->scales + at / USUAL_BLOCK * sizeof word, sizeof word);
    return (__m256)_mm256_set1_epi32((int32_t)((uint32_t)word << 16));
}

AVX2_INLINE __m256i larger_magnitudes(__m256i largest, __m256 values) {
    return _mm256_max_epi32(largest, (__m256i)values & _mm256_set1_epi32(INT32_MAX));
}

/* Writes the scale of a block from the largest magnitudes, unless one is not finite. */
AVX2_INLINE bool write_scale(const Vector *vector, int64_t at, __m256i largest) {
    largest = _mm256_max_epi32(largest, _mm256_permute2x128_si256(largest, largest, 1));
    largest = _mm256_max_epi32(largest, _mm256_shuffle_epi32(largest, 0x4E));
    largest = _mm256_max_epi32(largest, _mm256_shuffle_epi32(largest, 0xB1));
    if (!(((__m256)largest)[0] <= FLT_MAX)) return false;
    __m256 scale = _mm256_max_ps((__m256)largest / 7.0f, _mm256_set1_ps(FLT_MIN));
    uint16_t word = (uint16_t)rounded_to_bf16(scale)[0];
    memcpy(vector->scales + at / USUAL_BLOCK * sizeof word, &word, sizeof word);
    return true;
}

/* Writes the codes of a block from its levels. */
AVX2_INLINE void write_levels(const Vector *vector, int64_t at, const __m256i *levels) {
    prefetch(vector->codes + at / 2);
    for (int i = 0; i < 2; i++)
        store_int4(vector->codes + at / 2 + 32 * i, narrowed(levels + 4 * i),
                   narrowed(levels + 8 + 4 * i));
}

/* Encodes `base + factor * local + factor * owed`, and keeps what that loses. */
AVX2 int64_t fused_push(const Sum *sum, int64_t start, int64_t stop, Vector target,
                        float *residual) {
    const Term *terms = sum->terms;
    bool fits = sum->num_terms == 3 && is_one(&sum->scale) && is_one(&terms->factors) &&
                is_usual(&target, INT4) && can_stream_to(residual);
    for (int k = 0; fits && k < 3; k++)
        fits = terms[k].vector.kind == FP32 && terms[k].factors.is_uniform;
    if (!fits) return 0;
    const void *base = terms[0].vector.codes, *local = terms[1].vector.codes,
               *owed = terms[2].vector.codes;
    const float second = terms[1].factors.values[0], third = terms[2].factors.values[0];
    int64_t tile = start;
    for (; tile + SHORT_TILE <= stop; tile += SHORT_TILE) {
        __m256 values[BLOCKS][16];
        for (int64_t b = 0, at = tile; b < BLOCKS; b++, at += USUAL_BLOCK) {
            __m256i largest = {0};
            UNROLLED for (int k = 0; k < 16; k++) {
                values[b][k] = read_ahead(base, at, 8 * k) + second * read_at(local, at + 8 * k) +
                               third * read_at(owed, at + 8 * k);
                largest = larger_magnitudes(largest, values[b][k]);
            }
            if (!write_scale(&target, at, largest)) return tile - start;
        }
        for (int64_t b = 0, at = tile; b < BLOCKS; b++, at += USUAL_BLOCK) {
            __m256 scale = scale_at(&target, at);
            __m256i levels[16];
            UNROLLED for (int k = 0; k < 16; k++) {
                prefetch((const uint8_t *)(k % 2 ? local : owed) + 4 * (at + 8 * k));
                levels[k] = _mm256_cvtps_epi32(values[b][k] / scale);
                __m256 lost = values[b][k] - _mm256_cvtepi32_ps(levels[k]) * scale;
                _mm256_stream_ps(residual + at + 8 * k, lost);
            }
            write_levels(&target, at, levels);
        }
    }
    return tile - start;
}

/* Writes `base + update` in fp32, and hashes it. */
AVX2 int64_t fused_update(const Sum *sum, int64_t start, int64_t stop, Vector target,
                          uint64_t *accumulators, uint8_t *digests) {
    const Term *terms = sum->terms;
    if (!(sum->num_terms == 2 && is_one(&sum->scale) && is_one(&terms[0].factors) &&
          is_one(&terms[1].factors) && terms[0].vector.kind == FP32 &&
          is_usual(&terms[1].vector, INT4) && target.kind == FP32 && can_stream_to(target.codes)))
        return 0;
    const Vector base = terms[0].vector, update = terms[1].vector;
    int64_t tile = start;
    for (; tile + SHORT_TILE <= stop; tile += SHORT_TILE) {
        __m256 values[BLOCKS][16];
        for (int64_t b = 0, at = tile; b < BLOCKS; b++, at += USUAL_BLOCK) {
            const uint8_t *codes = update.codes + at / 2;
            __m256 scale = scale_at(&update, at);
            prefetch(codes);
            UNROLLED for (int k = 0; k < 16; k++) {
                __m256i pairs = _mm256_cvtepu8_epi32(_mm_loadu_si64(codes + k % 8 * 8));
                __m256i own = pairs & _mm256_set1_epi32(15);
                if (k >= 8) own = _mm256_srli_epi32(pairs, 4);
                __m256 levels = _mm256_cvtepi32_ps(_mm256_sub_epi32(own, _mm256_set1_epi32(8)));
                values[b][k] = read_ahead(base.codes, at, 8 * k) + levels * scale;
                _mm256_stream_ps((float *)target.codes + at + 8 * k, values[b][k]);
            }
        }
        hash(accumulators, tile, SHORT_TILE, values, digests);
    }
    return tile - start;
}

/* Takes a Nesterov step from a gradient in INT8, and hashes the new published copy. */
AVX2 int64_t fused_step(State old, Vector gradient, Optimizer o, int64_t start, int64_t stop,
                        State next, Vector update, uint64_t *accumulators, uint8_t *digests) {
    if (!(o.is_nesterov && is_usual(&gradient, INT8) && is_usual(&update, INT4) &&
          can_stream_to(next.published) && can_stream_to(next.residual) &&
          can_stream_to(next.momentum)))
        return 0;
    int64_t tile = start;
    for (; tile + SHORT_TILE <= stop; tile += SHORT_TILE) {
        __m256 values[BLOCKS][16]; /* the exact parameters, and then the published ones */
        __m256i flaws = {0};
        for (int64_t b = 0, at = tile; b < BLOCKS; b++, at += USUAL_BLOCK) {
            __m256 scale = scale_at(&gradient, at);
            __m256i largest = {0};
            UNROLLED for (int k = 0; k < 16; k++) {
                const uint8_t *codes = gradient.codes + at + 8 * k;
                if (k % 8 == 0) prefetch(codes);
                __m256 g = _mm256_cvtepi32_ps(_mm256_cvtepi8_epi32(_mm_loadu_si64(codes))) * scale;
                __m256 buffer = o.momentum * read_ahead(old.momentum, at, 8 * k) + g;
                __m256 published = read_at(old.published, at + 8 * k);
                values[b][k] = (published + read_at(old.residual, at + 8 * k)) -
                               o.learning_rate * (o.look_ahead * buffer + g);
                largest = larger_magnitudes(largest, values[b][k] - published);
                _mm256_stream_ps(next.momentum + at + 8 * k, buffer);
            }
            if (!write_scale(&update, at, largest)) return tile - start;
        }
        for (int64_t b = 0, at = tile; b < BLOCKS; b++, at += USUAL_BLOCK) {
            __m256 scale = scale_at(&update, at);
            __m256i levels[16];
            UNROLLED for (int k = 0; k < 16; k++) {
                __m256 exact = values[b][k], before = read_at(old.published, at + 8 * k);
                prefetch((k % 2 ? old.published : old.residual) + at + 8 * k);
                levels[k] = _mm256_cvtps_epi32((exact - before) / scale);
                values[b][k] = before + _mm256_cvtepi32_ps(levels[k]) * scale;
                __m256 residual = exact - values[b][k];
                flaws |= (__m256i)(residual - residual);
                _mm256_stream_ps(next.published + at + 8 * k, values[b][k]);
                _mm256_stream_ps(next.residual + at + 8 * k, residual);
            }
            write_levels(&update, at, levels);
        }
        if (!_mm256_testz_si256(flaws, flaws)) break;
        if (digests) hash(accumulators, tile, SHORT_TILE, values, digests);
    }
    return tile - start;
}

#endif
#endif
