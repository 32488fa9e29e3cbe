/* The push, the outer step and the update in INT4 with the usual block, each as one loop.
 *
 * The general code in kernels.c gives the same bits in several passes over a tile, with twice as
 * many instructions. Each function here returns the number of elements that it has finished, in
 * whole tiles. It leaves other formats, and values that are not finite, to the general code.
 *
 * This file is included once for each instruction set, with these macros:
 *
 *     TARGET       the attributes of a function
 *     NAMED(x)     a name with the instruction set's suffix
 *     SIMD(x)      the intrinsic of that name
 *     Reals, Ints  a register of floats, and one of integers
 *
 * Some inputs are prefetched during the rounding, so that memory stays busy in both phases. */

#define WIDTH ((int)(sizeof(Reals) / sizeof(float)))
#define BLOCKS (SHORT_TILE / USUAL_BLOCK)
#define PER_BLOCK (USUAL_BLOCK / WIDTH)
/* Visits the registers of the block at element `at`: number k starts at element i. */
#define EACH_REGISTER UNROLLED for (int64_t k = 0, i = at; k < PER_BLOCK; k++, i += WIDTH)
#define EACH_BLOCK for (int64_t b = 0, at = tile; b < BLOCKS; b++, at += USUAL_BLOCK)
#define FETCH_AHEAD(floats) (k * WIDTH % 16 ? (void)0 : prefetch((floats) + i))
#define CAN_STREAM_TO(output) ((uintptr_t)(output) % sizeof(Reals) == 0)
#define READ(floats) SIMD(loadu_ps)((floats) + i)
#define LARGER_MAGNITUDES(largest, values) \
    SIMD(max_epi32)(largest, (Ints)(values) & SIMD(set1_epi32)(INT32_MAX))

/* Copies whole cache lines of bytes past the caches. */
TARGET int64_t NAMED(copy)(const uint8_t *source, uint8_t *target, int64_t num_bytes) {
    if (!CAN_STREAM_TO(target)) return 0;
    /* The processor reads ahead only within a page, so four pages at once keep memory busier. */
    const int64_t quarter = num_bytes / (4 * 64) * 64;
    for (int64_t line = 0; line < quarter; line += 64) {
        for (int64_t at = line; at < 4 * quarter; at += quarter) {
            UNROLLED for (int64_t i = at; i < at + 64; i += sizeof(Reals))
                SIMD(stream_ps)((float *)(target + i), SIMD(loadu_ps)((const void *)(source + i)));
        }
    }
    return 4 * quarter;
}

/* Encodes `base + factor * local + factor * owed`, and keeps what that loses. The residual
 * usually replaces `owed`, whose lines are in the cache, so it is not streamed. */
TARGET int64_t NAMED(push)(const Sum *sum, int64_t start, int64_t stop, Vector target,
                           float *residual) {
    const Term *terms = sum->terms;
    bool fits = sum->num_terms == 3 && is_one(&sum->scale) && is_one(&terms->factors) &&
                is_usual(&target, INT4);
    for (int k = 0; fits && k < 3; k++)
        fits = terms[k].vector.kind == FP32 && terms[k].factors.is_uniform;
    if (!fits) return 0;
    const UnalignedFloat *base = (void *)terms[0].vector.codes,
                         *local = (void *)terms[1].vector.codes,
                         *owed = (void *)terms[2].vector.codes;
    const float second = terms[1].factors.values[0], third = terms[2].factors.values[0];
    int64_t tile = start;
    for (; tile + SHORT_TILE <= stop; tile += SHORT_TILE) {
        Reals values[BLOCKS][PER_BLOCK];
        EACH_BLOCK {
            Ints largest = {0};
            EACH_REGISTER {
                FETCH_AHEAD(base);
                values[b][k] = READ(base) + second * READ(local) + third * READ(owed);
                largest = LARGER_MAGNITUDES(largest, values[b][k]);
            }
            if (!NAMED(write_scale)(&target, at, largest)) return tile - start;
        }
        EACH_BLOCK {
            const float scale = scale_at(&target, at);
            Ints levels[PER_BLOCK];
            EACH_REGISTER {
                FETCH_AHEAD(local);
                FETCH_AHEAD(owed);
                levels[k] = SIMD(cvtps_epi32)(values[b][k] / scale);
                SIMD(storeu_ps)(residual + i, values[b][k] - SIMD(cvtepi32_ps)(levels[k]) * scale);
            }
            NAMED(write_levels)(&target, at, levels);
        }
    }
    return tile - start;
}

/* Writes `base + update` in fp32, and hashes it. */
TARGET int64_t NAMED(update)(const Sum *sum, int64_t start, int64_t stop, Vector target,
                             uint64_t *accumulators, uint8_t *digests) {
    const Term *terms = sum->terms;
    if (!(sum->num_terms == 2 && is_one(&sum->scale) && is_one(&terms[0].factors) &&
          is_one(&terms[1].factors) && terms[0].vector.kind == FP32 &&
          is_usual(&terms[1].vector, INT4) && target.kind == FP32 && CAN_STREAM_TO(target.codes)))
        return 0;
    const UnalignedFloat *base = (void *)terms[0].vector.codes;
    const Vector update = terms[1].vector;
    int64_t tile = start;
    for (; tile + SHORT_TILE <= stop; tile += SHORT_TILE) {
        Reals values[BLOCKS][PER_BLOCK];
        EACH_BLOCK {
            const uint8_t *codes = update.codes + at / 2;
            const float scale = scale_at(&update, at);
            prefetch(codes);
            EACH_REGISTER {
                FETCH_AHEAD(base);
                Ints pairs = SIMD(cvtepu8_epi32)(NAMED(load_codes)(codes + k * WIDTH % 64));
                Ints own = pairs & SIMD(set1_epi32)(15);
                if (k >= PER_BLOCK / 2) own = SIMD(srli_epi32)(pairs, 4);
                Reals levels = SIMD(cvtepi32_ps)(SIMD(sub_epi32)(own, SIMD(set1_epi32)(8)));
                values[b][k] = READ(base) + levels * scale;
                SIMD(stream_ps)((float *)target.codes + i, values[b][k]);
            }
        }
        hash(accumulators, tile, SHORT_TILE, values, digests);
    }
    return tile - start;
}

/* Takes a Nesterov step from a gradient in INT8, and hashes the new published copy. */
TARGET int64_t NAMED(step)(State old, Vector gradient, Optimizer o, int64_t start, int64_t stop,
                           State next, Vector update, uint64_t *accumulators, uint8_t *digests) {
    if (!(o.is_nesterov && is_usual(&gradient, INT8) && is_usual(&update, INT4) &&
          CAN_STREAM_TO(next.published) && CAN_STREAM_TO(next.residual) &&
          CAN_STREAM_TO(next.momentum)))
        return 0;
    int64_t tile = start;
    for (; tile + SHORT_TILE <= stop; tile += SHORT_TILE) {
        Reals values[BLOCKS][PER_BLOCK]; /* the exact parameters, and then the published ones */
        Ints flaws = {0};
        EACH_BLOCK {
            const float scale = scale_at(&gradient, at);
            Ints largest = {0};
            EACH_REGISTER {
                if (k * WIDTH % 64 == 0) prefetch(gradient.codes + i);
                FETCH_AHEAD(old.momentum);
                Ints levels = SIMD(cvtepi8_epi32)(NAMED(load_codes)(gradient.codes + i));
                Reals g = SIMD(cvtepi32_ps)(levels) * scale;
                Reals buffer = o.momentum * READ(old.momentum) + g, published = READ(old.published);
                values[b][k] = (published + READ(old.residual)) -
                               o.learning_rate * (o.look_ahead * buffer + g);
                largest = LARGER_MAGNITUDES(largest, values[b][k] - published);
                SIMD(stream_ps)(next.momentum + i, buffer);
            }
            if (!NAMED(write_scale)(&update, at, largest)) return tile - start;
        }
        EACH_BLOCK {
            const float scale = scale_at(&update, at);
            Ints levels[PER_BLOCK];
            EACH_REGISTER {
                Reals exact = values[b][k], before = READ(old.published);
                FETCH_AHEAD(old.published);
                FETCH_AHEAD(old.residual);
                levels[k] = SIMD(cvtps_epi32)((exact - before) / scale);
                values[b][k] = before + SIMD(cvtepi32_ps)(levels[k]) * scale;
                Reals residual = exact - values[b][k];
                flaws |= (Ints)(residual - residual);
                SIMD(stream_ps)(next.published + i, values[b][k]);
                SIMD(stream_ps)(next.residual + i, residual);
            }
            NAMED(write_levels)(&update, at, levels);
        }
        if (!NAMED(is_zero)(flaws)) break;
        if (digests) hash(accumulators, tile, SHORT_TILE, values, digests);
    }
    return tile - start;
}

#undef TARGET
#undef NAMED
#undef SIMD
#undef Reals
#undef Ints
