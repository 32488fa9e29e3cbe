/* XXH3-128 of one slab, computed while its values are still in the L1 cache.
 *
 * The kernels write their results past the caches, so the xxhash library would have to read them
 * back from memory. This follows the XXH3 specification for seed 0 and that one length only. */

#ifndef DILOCO_DIGEST_H
#define DILOCO_DIGEST_H

#include <string.h>

#include "avx2.h"
#include "kernels.h"

/* XXH3 reads stripes of 8 words, and scrambles its accumulators after each round of 16 stripes. */
#define WORDS 8
#define STRIPES 16
#define ROUND 256 /* elements */

typedef uint64_t UnalignedLong __attribute__((aligned(1), may_alias));

static const uint8_t SECRET[192] =
    "\xb8\xfe\x6c\x39\x23\xa4\x4b\xbe\x7c\x01\x81\x2c\xf7\x21\xad\x1c\xde\xd4\x6d\xe9\x83\x90"
    "\x97\xdb\x72\x40\xa4\xa4\xb7\xb3\x67\x1f\xcb\x79\xe6\x4e\xcc\xc0\xe5\x78\x82\x5a\xd0\x7d"
    "\xcc\xff\x72\x21\xb8\x08\x46\x74\xf7\x43\x24\x8e\xe0\x35\x90\xe6\x81\x3a\x26\x4c\x3c\x28"
    "\x52\xbb\x91\xc3\x00\xcb\x88\xd0\x65\x8b\x1b\x53\x2e\xa3\x71\x64\x48\x97\xa2\x0d\xf9\x4e"
    "\x38\x19\xef\x46\xa9\xde\xac\xd8\xa8\xfa\x76\x3f\xe3\x9c\x34\x3f\xf9\xdc\xbb\xc7\xc7\x0b"
    "\x4f\x1d\x8a\x51\xe0\x4b\xcd\xb4\x59\x31\xc8\x9f\x7e\xc9\xd9\x78\x73\x64\xea\xc5\xac\x83"
    "\x34\xd3\xeb\xc3\xc5\x81\xa0\xff\xfa\x13\x63\xeb\x17\x0d\xdd\x51\xb7\xf0\xda\x49\xd3\x16"
    "\x55\x26\x29\xd4\x68\x9e\x2b\x16\xbe\x58\x7d\x47\xa1\xfc\x8f\xf8\xb8\xd1\x7a\xd0\x31\xce"
    "\x45\xcb\x3a\x8f\x95\x16\x04\x28\xaf\xd7\xfb\xca\xbb\x4b\x40\x7e";

#define PRIME32_1 UINT64_C(0x9E3779B1)
#define PRIME64_1 UINT64_C(0x9E3779B185EBCA87)
#define PRIME64_2 UINT64_C(0xC2B2AE3D27D4EB4F)

static const uint64_t FIRST_ACCUMULATORS[WORDS] = {
    0xC2B2AE3D,         PRIME64_1,  PRIME64_2,          0x165667B19E3779F9,
    0x85EBCA77C2B2AE63, 0x85EBCA77, 0x27D4EB2F165667C5, PRIME32_1,
};

INLINE const UnalignedLong *secret_at(int offset) {
    return (const UnalignedLong *)(SECRET + offset);
}

INLINE void hash_round(uint64_t *restrict accumulators, const UnalignedLong *words, bool is_last) {
    uint64_t sums[WORDS] = {0}, products[WORDS] = {0};
    int stripe = WITH_AVX2(
        avx2_hash_stripes(sums, products, (const uint8_t *)words, SECRET, STRIPES - is_last));
    for (; stripe < STRIPES; stripe++) {
        const UnalignedLong *key = secret_at(is_last && stripe == STRIPES - 1 ? 121 : 8 * stripe);
#pragma GCC unroll 1 /* otherwise GCC unrolls the loop instead of vectorizing it */
        for (int i = 0; i < WORDS; i++) {
            uint64_t word = words[stripe * WORDS + i], keyed = word ^ key[i];
            sums[i] += word;
            products[i] += (keyed & UINT32_MAX) * (keyed >> 32);
        }
    }
    for (int i = 0; i < WORDS; i++) {
        uint64_t x = accumulators[i] + products[i] + sums[i ^ 1];
        accumulators[i] = is_last ? x : (x ^ (x >> 47) ^ secret_at(128)[i]) * PRIME32_1;
    }
}

/* Returns one half of the digest, in big-endian order. */
INLINE uint64_t merge(const uint64_t *accumulators, const UnalignedLong *key, uint64_t x) {
    for (int i = 0; i < WORDS; i += 2) {
        __uint128_t product =
            (__uint128_t)(accumulators[i] ^ key[i]) * (accumulators[i + 1] ^ key[i + 1]);
        x += (uint64_t)product ^ (uint64_t)(product >> 64);
    }
    x = (x ^ (x >> 37)) * UINT64_C(0x165667919E3779F9);
    return __builtin_bswap64(x ^ (x >> 32));
}

/* Hashes the whole rounds among `count` elements from index `at` on. At the end of a slab, it
 * writes that slab's digest. */
INLINE void hash(uint64_t *accumulators, int64_t at, int count, const void *values,
                 uint8_t *digests) {
    if (at % SLAB == 0) memcpy(accumulators, FIRST_ACCUMULATORS, sizeof FIRST_ACCUMULATORS);
    for (int i = 0; i + ROUND <= count; i += ROUND) {
        bool is_last = (at + i + ROUND) % SLAB == 0;
        hash_round(accumulators, (const UnalignedLong *)values + i / 2, is_last);
        if (!is_last) continue;
        const uint64_t num_bytes = SLAB * sizeof(float);
        uint64_t halves[] = {merge(accumulators, secret_at(117), ~(num_bytes * PRIME64_2)),
                             merge(accumulators, secret_at(11), num_bytes * PRIME64_1)};
        memcpy(digests + at / SLAB * DIGEST_BYTES, halves, DIGEST_BYTES);
    }
}

#endif
