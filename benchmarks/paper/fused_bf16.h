/* The large products of fused_step.c in bf16: both factors are rounded, and the sums are fp32.
 *
 * The factors are packed into the tiles of Intel's AMX, which is several times as fast as fp32.
 * Other processors multiply the same tiles with vectors. Without AVX-512's instruction for bf16,
 * that is slower than fp32. */

_Static_assert(VOCAB % 32 == 0, "products take tiles in pairs");

/* Each lane holds two bf16 numbers. They belong to two terms of a sum, which lie T terms apart. */
typedef uint32_t Pairs __attribute__((vector_size(4 * T), may_alias));

/* A left tile has a row of the result in each vector, and 2 T terms across its lanes. A right tile
 * has a column of the result in each lane, and 2 T terms down its vectors. */
typedef Pairs Tile[T];

/* A factor of [strips, depth] tiles. The strides count vectors from `at`: to the next strip, to the
 * next tile of a strip, to a tile's next vector, and to the second numbers of the pairs. */
typedef struct {
    const Vec *at;
    int strips, depth, by_strip, by_tile, by_vector, by_half, is_turned;
} Factor;

/* The tile in row r and column c of a result begins at `at + r * by_row + c * by_column`. */
typedef struct {
    Vec *at;
    int by_row, by_column, by_vector, adds;
} Result;

INLINE void pack(Factor f, Tile *tiles) {
    EACH(s, f.strips) EACH(k, f.depth) {
        const Vec *x = f.at + s * f.by_strip + k * f.by_tile;
        Tile pairs;
        UNROLLED(i, T) {
            Pairs low = (Pairs)x[i * f.by_vector], high = (Pairs)x[i * f.by_vector + f.by_half];
            pairs[i] = (low + 0x8000) >> 16 | ((high + 0x8000) & 0xffff0000);
        }
        if (f.is_turned) turn((Vec *)pairs, (Vec *)tiles[s * f.depth + k]);
        else UNROLLED(i, T) tiles[s * f.depth + k][i] = pairs[i];
    }
}

/* Adds to each lane the products of its two pairs. */
#ifdef __AVX512BF16__
#include <immintrin.h>

INLINE Vec add_products(Vec sum, Pairs left, Pairs right) {
    return _mm512_dpbf16_ps(sum, (__m512bh)left, (__m512bh)right);
}
#else
INLINE Vec add_products(Vec sum, Pairs left, Pairs right) {
    return sum + ((Vec)(left << 16) * (Vec)(right << 16) +
                  (Vec)(left & 0xffff0000) * (Vec)(right & 0xffff0000));
}
#endif

/* Multiplies two strips of a with two strips of b. The rows of a tile are summed side by side, so
 * that no addition waits for the previous one. */
static void block_with_vectors(const Tile *a, const Tile *b, int depth, Result y) {
    EACH(r, 2) EACH(c, 2) {
        Vec *out = y.at + r * y.by_row + c * y.by_column, sums[T] = {0};
        EACH(k, depth) EACH(t, T) UNROLLED(i, T) {
            Pairs left = (Pairs){0} + a[r * depth + k][i][t];
            sums[i] = add_products(sums[i], left, b[c * depth + k][t]);
        }
        if (y.adds) UNROLLED(i, T) sums[i] += out[i * y.by_vector];
        UNROLLED(i, T) out[i * y.by_vector] = sums[i];
    }
}

#if defined(__AMX_BF16__) && defined(__linux__)
#include <immintrin.h>
#include <sys/syscall.h>
#include <unistd.h>

/* Prepares this thread's eight tile registers. Linux may refuse them, as in some sandboxes. */
static int has_amx(void) {
    enum { REQUEST_PERMISSION = 0x1023, TILE_DATA = 18 };
    static const struct {
        uint8_t palette[16];
        uint16_t bytes[16];
        uint8_t rows[16];
    } shapes = {{1}, {[0 ... 7] = 4 * T}, {[0 ... 7] = T}};
    static int is_allowed = -1;
    if (is_allowed < 0) is_allowed = !syscall(SYS_arch_prctl, REQUEST_PERMISSION, TILE_DATA);
    /* GCC's tile loads do not declare that they read memory, so this completes earlier writes. */
    if (is_allowed) __asm__ volatile("ldtilecfg %0" : : "m"(shapes) : "memory");
    return is_allowed;
}

#define EACH_SUM(action) action(0, 0, 0); action(1, 0, 1); action(2, 1, 0); action(3, 1, 1)
#define PLACE(r, c) (y.at + r * y.by_row + c * y.by_column)
#define CLEAR(tile, r, c) _tile_zero(tile)
#define LOAD(tile, r, c) _tile_loadd(tile, PLACE(r, c), y.by_vector * sizeof(Vec))
#define STORE(tile, r, c) _tile_stored(tile, PLACE(r, c), y.by_vector * sizeof(Vec))

INLINE void block_with_amx(const Tile *a, const Tile *b, int depth, Result y) {
    if (y.adds) {
        EACH_SUM(LOAD);
    } else {
        EACH_SUM(CLEAR);
    }
    EACH(k, depth) {
        _tile_loadd(4, a + k, sizeof(Vec));
        _tile_loadd(6, b + k, sizeof(Vec));
        _tile_dpbf16ps(0, 4, 6);
        _tile_loadd(7, b + depth + k, sizeof(Vec));
        _tile_dpbf16ps(1, 4, 7);
        _tile_loadd(5, a + depth + k, sizeof(Vec));
        _tile_dpbf16ps(2, 5, 6);
        _tile_dpbf16ps(3, 5, 7);
    }
    EACH_SUM(STORE);
}
#else
#define has_amx() 0
#define block_with_amx block_with_vectors
#endif

/* Sets y to a b, or adds a b to it. Both factors have an even number of strips. */
INLINE void multiply(Factor a, Factor b, Result y) {
    _Alignas(64) Tile left[a.strips * a.depth], right[b.strips * b.depth];
    pack(a, left);
    pack(b, right);
    int uses_amx = has_amx();
    for (int c = 0; c < b.strips; c += 2)
        for (int r = 0; r < a.strips; r += 2) {
            Result block = y;
            block.at += r * y.by_row + c * y.by_column;
            if (uses_amx) block_with_amx(left + r * a.depth, right + c * b.depth, a.depth, block);
            else block_with_vectors(left + r * a.depth, right + c * b.depth, a.depth, block);
        }
}

/* An activation [n, features] as the right factor of a sum over its features. */
INLINE Factor over_features(const Vec *x, int features, int n) {
    return (Factor){x, n, features / (2 * T), features, 2 * T, 1, T, 0};
}

/* An activation as the left or right factor of a sum over its tokens. */
INLINE Factor over_tokens(const Vec *x, int features, int n, int is_right) {
    return (Factor){x, features / T, n / 2, T, 2 * features, 1, features, is_right};
}

INLINE Result activation(Vec *y, int features, int adds) {
    return (Result){y, T, features, 1, adds};
}

/* The remaining functions have the meaning of their fp32 twins in fused_step.c. */

INLINE void linear(Matrix w, const Vec *x, Vec *y, int n, int adds) {
    int inputs = w.length;
    Factor rows = {(Vec *)w.at, w.rows / T, inputs / (2 * T), inputs, 2, inputs / T, 1, 0};
    multiply(rows, over_features(x, inputs, n), activation(y, w.rows, adds));
}

INLINE void linear_back(const float *w, const Vec *dy, Vec *dx, int outputs, int inputs, int n) {
    int width = inputs / T;
    Factor columns = {(Vec *)w, width, outputs / (2 * T), 1, 2 * inputs, width, inputs, 1};
    multiply(columns, over_features(dy, outputs, n), activation(dx, inputs, 0));
}

INLINE void outer(const Vec *dy, const Vec *x, float *dw, int outputs, int inputs, int n) {
    Result weights = {(Vec *)dw, inputs, 1, inputs / T, 1};
    multiply(over_tokens(dy, outputs, n, 0), over_tokens(x, inputs, n, 1), weights);
}

static void gram_of(const Vec *x, Vec *y, int rows, int strips) {
    multiply(over_tokens(x, rows, strips, 0), over_tokens(x, rows, strips, 1),
             activation(y, rows, 0));
}

static void square_times(const Vec *square, const Vec *x, Vec *y, int rows, int strips) {
    multiply(over_tokens(square, rows, rows / T, 0), over_features(x, rows, strips),
             activation(y, rows, 0));
}
