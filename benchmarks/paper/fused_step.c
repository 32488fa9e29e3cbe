/* Gradient, AdamW and Muon for the shipped dense transformer, on windows of 16 tokens.
 *
 * The compiler's command line defines WIDTH, INNER, LAYERS, HEADS, VOCAB, EPSILON, TIED and BF16.
 * A vector is one feature of a window's tokens, and an activation is [n, features] of them for n
 * windows. Each layer takes a group of windows at once, so that its weights stay in the cache. */

#include <math.h>
#include <stdint.h>
#include <string.h>

#define T 16
#define GROUP 16
#define HEAD (WIDTH / HEADS)
#define EACH(i, count) for (int i = 0; i < (count); i++)
#define UNROLLED(i, count) _Pragma("GCC unroll 16") EACH(i, count)
#define FLOATS(x) ((float *)(x))
#define INLINE static inline __attribute__((always_inline))

/* A product keeps ROWS x 2 sums in registers. Without AVX-512, a sum takes several of them. */
#ifdef __AVX512F__
#define ROWS 8
#define LANES 16
#else
#define ROWS 4
#define LANES 8
#endif

_Static_assert(HEAD % 8 == 0 && WIDTH % 32 == 0 && INNER % 32 == 0 && VOCAB % 8 == 0, "bad shape");

typedef float Vec __attribute__((vector_size(4 * T), aligned(4), may_alias));
typedef float Register __attribute__((vector_size(4 * LANES), aligned(4), may_alias));
typedef int32_t Mask __attribute__((vector_size(4 * T)));

/* The parameters, in the order of `Transformer.parameters`. */
typedef struct {
    float norm1[WIDTH], qkv[3 * WIDTH * WIDTH], out[WIDTH * WIDTH];
    float norm2[WIDTH], gate_up[2 * INNER * WIDTH], down[WIDTH * INNER];
} Block;

typedef struct {
    float embedding[VOCAB * WIDTH];
    Block blocks[LAYERS];
    float norm[WIDTH];
#if TIED
#define READOUT embedding
#else
#define READOUT lm_head
    float lm_head[VOCAB * WIDTH];
#endif
} Model;

/* The activations that the backward pass needs, without those that are cheap to compute again. */
typedef struct {
    Vec scale[GROUP], unit[GROUP * WIDTH];
} Normed;

typedef struct {
    Normed norm1, norm2;
    Vec qkv[GROUP * 3 * WIDTH], attention[GROUP][HEADS][T], mixed[GROUP * WIDTH];
    Vec gate_up[GROUP * 2 * INNER];
} Saved;

/* `stream` is the residual stream, and then its gradient. `narrow` and `hidden` are temporary. */
typedef struct {
    Saved saved[LAYERS];
    Normed last;
    Vec stream[GROUP * WIDTH], narrow[GROUP * WIDTH], hidden[GROUP * INNER], logits[GROUP * VOCAB];
} __attribute__((aligned(64))) Work;

/* Takes a where `sign` is negative, and b elsewhere. */
INLINE Vec where(Vec sign, Vec a, Vec b) {
    Mask mask = (Mask)sign >> 31;
    return (Vec)((mask & (Mask)a) | (~mask & (Mask)b));
}

/* exp(x) for x limited to [-40, 40], because denormal numbers are slow. */
INLINE Vec exponential(Vec x) {
    Vec limit = (Vec){0} + 40;
    x = where(limit - x, limit, where(x + limit, -limit, x));
    Mask exponent = __builtin_convertvector(x * (float)M_LOG2E + 127.5f, Mask);
    Vec rest = x - __builtin_convertvector(exponent - 127, Vec) * (float)M_LN2, sum = {0};
    static const float series[] = {1.f / 720, 1.f / 120, 1.f / 24, 1.f / 6, .5f, 1, 1};
    EACH(i, 7) sum = sum * rest + series[i];
    return sum * (Vec)(exponent << 23);
}

/* Transposes 16 x 16 numbers. Four rounds of interleaving swap the bits of row and column. */
INLINE void turn(const Vec *x, Vec *y) {
#if defined(__AVX512F__) && !defined(__clang__)
    const Mask low = {0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23};
    Vec rounds[5][T];
    UNROLLED(i, T) rounds[0][i] = x[i];
    UNROLLED(r, 4) UNROLLED(i, T) rounds[r + 1][i] =
        __builtin_shuffle(rounds[r][i / 2], rounds[r][i / 2 + 8], low + i % 2 * 8);
    UNROLLED(i, T) y[i] = rounds[4][i];
#elif !defined(__clang__)
    /* Narrower processors interleave quickly only within four numbers, so they turn 4 x 4 tiles. */
    typedef float Four __attribute__((vector_size(16), aligned(4), may_alias));
    const int32_t __attribute__((vector_size(16))) low = {0, 4, 1, 5};
    EACH(row, 4) EACH(column, 4) {
        Four rounds[3][4];
        UNROLLED(i, 4) rounds[0][i] = ((Four *)(x + 4 * row + i))[column];
        UNROLLED(r, 2) UNROLLED(i, 4) rounds[r + 1][i] =
            __builtin_shuffle(rounds[r][i / 2], rounds[r][i / 2 + 2], low + i % 2 * 2);
        UNROLLED(i, 4) ((Four *)(y + 4 * column + i))[row] = rounds[2][i];
    }
#else
    EACH(i, T) EACH(t, T) FLOATS(y)[t * T + i] = FLOATS(x)[i * T + t];
#endif
}

/* A matrix whose element (r, b * length + k) is at[r * by_row + b * by_block + k * by_k]. */
typedef struct {
    const float *at;
    int rows, by_row, length, by_k, blocks, by_block;
} Matrix;

INLINE Matrix plain(const void *at, int rows, int columns) {
    return (Matrix){at, rows, columns, columns, 1, 1, 0};
}

INLINE Matrix transposed(const void *at, int rows, int columns) {
    return (Matrix){at, columns, 1, rows, columns, 1, 0};
}

/* Multiplies a with `count` columns of vectors, one or two. y[r * y_row + c * y_column] is set to,
 * or grows by, the sum over k of a(r, k) * x[k + c * x_column]. */
INLINE void product(Matrix a, int count, const Vec *x, int x_column, Vec *y, int y_row,
                    int y_column, int adds) {
    for (int r = 0; r < a.rows; r += ROWS) EACH(part, T / LANES) {
        Register sums[ROWS][2];
        UNROLLED(i, ROWS) UNROLLED(c, count) {
            sums[i][c] = (Register){0};
            __builtin_prefetch(y + (r + i) * y_row + c * y_column, 1);
        }
        EACH(b, a.blocks) {
            const float *left = a.at + r * a.by_row + b * a.by_block;
            const Vec *right = x + b * a.length;
            for (int k = 0; k < a.length; k++, left += a.by_k, right++) {
                UNROLLED(i, ROWS) UNROLLED(c, count)
                    sums[i][c] += left[i * a.by_row] * ((Register *)(right + c * x_column))[part];
            }
        }
        UNROLLED(i, ROWS) UNROLLED(c, count) {
            Register *out = (Register *)(y + (r + i) * y_row + c * y_column) + part;
            if (adds) sums[i][c] += *out;
            *out = sums[i][c];
        }
    }
}

/* y = a x, within one window. */
INLINE void small_product(Matrix a, const Vec *x, Vec *y) { product(a, 1, x, 0, y, 1, 0, 0); }

#if BF16
#include "fused_bf16.h"
#else
/* y is set to, or grows by, w x in each of n windows; n is even. */
INLINE void linear(Matrix w, const Vec *x, Vec *y, int n, int adds) {
    for (int j = 0; j < n; j += 2)
        product(w, 2, x + j * w.length, w.length, y + j * w.rows, 1, w.rows, adds);
}

/* dx = w^T dy, where w is [outputs, inputs]. It is slow to read a column of w in place. */
INLINE void linear_back(const float *w, const Vec *dy, Vec *dx, int outputs, int inputs, int n) {
    _Alignas(64) Vec strips[inputs / T][WIDTH];
    for (int first = 0; first < outputs; first += WIDTH) {
        int size = outputs - first < WIDTH ? outputs - first : WIDTH;
        EACH(k, size) EACH(i, inputs / T) strips[i][k] = ((Vec *)(w + (first + k) * inputs))[i];
        for (int j = 0; j < n; j += 2)
            EACH(i, inputs / T)
                product(transposed(strips[i], size, T), 2, dy + j * outputs + first, outputs,
                        dx + j * inputs + i * T, 1, inputs, first > 0);
    }
}

/* Adds the gradient of a linear layer's weights to dw, which is [outputs, inputs]. */
INLINE void outer(const Vec *dy, const Vec *x, float *dw, int outputs, int inputs, int n) {
    _Alignas(64) Vec turned[2 * GROUP * T];
    Matrix left = {FLOATS(dy), outputs, T, T, 1, n, outputs * T};
    for (int i = 0; i < inputs; i += 2 * T) {
        EACH(j, n) EACH(c, 2) turn(x + j * inputs + i + c * T, turned + (c * GROUP + j) * T);
        product(left, 2, turned, GROUP * T, (Vec *)(dw + i), inputs / T, 1, 1);
    }
}

/* Muon keeps a matrix like an activation, as [strips, rows] vectors of T columns each. This gives
 * its rows from `first` on. */
INLINE Matrix in_strips(const Vec *x, int first, int rows, int strips) {
    return (Matrix){FLOATS(x + first), rows - first, T, T, 1, strips, rows * T};
}

/* y = x x^T. The blocks above the diagonal are copied from those below it. */
static void gram_of(const Vec *x, Vec *y, int rows, int strips) {
    _Alignas(64) Vec turned[2][strips * T];
    for (int i = 0; i < rows; i += 2 * T) {
        EACH(j, strips) EACH(c, 2) turn(x + j * rows + i + c * T, turned[c] + j * T);
        product(in_strips(x, i, rows, strips), 2, turned[0], strips * T, y + i / T * rows + i, 1,
                rows, 0);
    }
    EACH(j, rows / T) EACH(i, j) turn(y + i * rows + j * T, y + j * rows + i * T);
}

/* y = square x, where `square` is [rows, rows]. */
static void square_times(const Vec *square, const Vec *x, Vec *y, int rows, int strips) {
    for (int j = 0; j < strips; j += 2)
        product(in_strips(square, 0, rows, rows / T), 2, x + j * rows, rows, y + j * rows, 1, rows,
                0);
}
#endif

static void weigh(const float *w, const Normed *saved, Vec *y, int n) {
    EACH(j, n) EACH(i, WIDTH) y[j * WIDTH + i] = saved->unit[j * WIDTH + i] * w[i];
}

/* y = w norm(stream), where w is [outputs, WIDTH] and `gain` holds the norm's weights. */
INLINE void project(const float *gain, const float *w, Normed *saved, Vec *y, int outputs,
                    Work *work, int n) {
    EACH(j, n) {
        Vec *x = work->stream + j * WIDTH, squares = {0};
        EACH(i, WIDTH) squares += x[i] * x[i];
        EACH(t, T) saved->scale[j][t] = 1 / sqrtf(squares[t] / WIDTH + (float)EPSILON);
        EACH(i, WIDTH) saved->unit[j * WIDTH + i] = x[i] * saved->scale[j];
    }
    weigh(gain, saved, work->narrow, n);
    linear(plain(w, outputs, WIDTH), work->narrow, y, n, 0);
}

/* Adds to dgain, dw and the stream's gradient. */
INLINE void project_back(const float *gain, float *dgain, const float *w, float *dw,
                         const Normed *saved, const Vec *dy, int outputs, Work *work, int n) {
    _Alignas(64) Vec by_token[WIDTH] = {0};
    weigh(gain, saved, work->narrow, n);
    outer(dy, work->narrow, dw, outputs, WIDTH, n);
    linear_back(w, dy, work->narrow, outputs, WIDTH, n);
    EACH(j, n) {
        const Vec *d = work->narrow + j * WIDTH, *unit = saved->unit + j * WIDTH;
        Vec *dx = work->stream + j * WIDTH, along = {0};
        EACH(i, WIDTH) {
            by_token[i] += d[i] * unit[i];
            along += d[i] * unit[i] * gain[i];
        }
        EACH(i, WIDTH) dx[i] += saved->scale[j] * (d[i] * gain[i] - unit[i] * (along / WIDTH));
    }
    EACH(i, WIDTH) EACH(t, T) dgain[i] += by_token[i][t];
}

/* Rotates a head's queries and keys forward or back. `rotary` holds cosines, and then sines. */
static void rotate(Vec *q, const Vec *rotary, float sign) {
    for (Vec *x = q; x <= q + WIDTH; x += WIDTH)
        EACH(i, HEAD / 2) {
            Vec first = x[i], second = x[HEAD / 2 + i], sine = sign * rotary[HEAD / 2 + i];
            x[i] = first * rotary[i] - second * sine;
            x[HEAD / 2 + i] = second * rotary[i] + first * sine;
        }
}

/* Replaces each column by its softmax times `total`. */
static void softmax(Vec *x, int rows, float total) {
    Vec top = x[0], sum = {0};
    EACH(i, rows) top = where(top - x[i], x[i], top);
    EACH(i, rows) sum += x[i] = exponential(x[i] - top);
    EACH(i, rows) x[i] *= total / sum;
}

/* One head of one window. Its keys and values follow the queries at distances of WIDTH. */
static void attend(Vec *q, Vec *p, Vec *mixed, const Vec *rotary) {
    const Vec positions = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}, zero = {0};
    rotate(q, rotary, 1);
    small_product(transposed(q + WIDTH, HEAD, T), q, p);
    EACH(i, T) p[i] = where(positions - (float)i, zero - 1e30f, p[i] * (1 / sqrtf(HEAD)));
    softmax(p, T, 1);
    EACH(i, T) p[i] = where(positions - (float)i, zero, p[i]);
    small_product(plain(q + 2 * WIDTH, HEAD, T), p, mixed);
}

/* Replaces queries, keys and values by their gradients. */
static void attend_back(Vec *q, const Vec *p, const Vec *dmixed, const Vec *rotary) {
    _Alignas(64) Vec dp[T], turned[T], dq[HEAD], mean = {0};
    small_product(transposed(q + 2 * WIDTH, HEAD, T), dmixed, dp);
    turn(p, turned);
    small_product(plain(dmixed, HEAD, T), turned, q + 2 * WIDTH);
    EACH(i, T) mean += p[i] * dp[i];
    EACH(i, T) dp[i] = p[i] * (dp[i] - mean) * (1 / sqrtf(HEAD));
    small_product(plain(q + WIDTH, HEAD, T), dp, dq);
    turn(dp, turned);
    small_product(plain(q, HEAD, T), turned, q + WIDTH);
    EACH(i, HEAD) q[i] = dq[i];
    rotate(q, rotary, -1);
}

static void forward(const Block *w, Saved *s, const Vec *rotary, Work *work, int n) {
    project(w->norm1, w->qkv, &s->norm1, s->qkv, 3 * WIDTH, work, n);
    EACH(j, n) EACH(h, HEADS) {
        Vec *q = s->qkv + j * 3 * WIDTH + h * HEAD;
        attend(q, s->attention[j][h], s->mixed + j * WIDTH + h * HEAD, rotary);
    }
    linear(plain(w->out, WIDTH, WIDTH), s->mixed, work->stream, n, 1);
    project(w->norm2, w->gate_up, &s->norm2, s->gate_up, 2 * INNER, work, n);
    EACH(j, n) EACH(i, INNER) {
        Vec gate = s->gate_up[2 * j * INNER + i], up = s->gate_up[(2 * j + 1) * INNER + i];
        work->hidden[j * INNER + i] = gate * up / (1 + exponential(-gate));
    }
    linear(plain(w->down, WIDTH, INNER), work->hidden, work->stream, n, 1);
}

/* Gradients take the place of the saved activations, which are in the cache by then. */
static void backward(const Block *w, Block *dw, Saved *s, const Vec *rotary, Work *work, int n) {
    linear_back(w->down, work->stream, work->hidden, WIDTH, INNER, n);
    EACH(j, n) EACH(i, INNER) {
        Vec *at = s->gate_up + 2 * j * INNER + i, gate = at[0], up = at[INNER];
        Vec sigmoid = 1 / (1 + exponential(-gate)), common = work->hidden[j * INNER + i] * sigmoid;
        __builtin_prefetch(at + 32);
        __builtin_prefetch(at + INNER + 32);
        at[0] = common * up * (1 + gate * (1 - sigmoid));
        at[INNER] = common * gate;
        work->hidden[j * INNER + i] = gate * sigmoid * up;
    }
    outer(work->stream, work->hidden, dw->down, WIDTH, INNER, n);
    project_back(w->norm2, dw->norm2, w->gate_up, dw->gate_up, &s->norm2, s->gate_up, 2 * INNER,
                 work, n);
    outer(work->stream, s->mixed, dw->out, WIDTH, WIDTH, n);
    linear_back(w->out, work->stream, work->narrow, WIDTH, WIDTH, n);
    EACH(j, n) EACH(h, HEADS) {
        Vec *q = s->qkv + j * 3 * WIDTH + h * HEAD;
        attend_back(q, s->attention[j][h], work->narrow + j * WIDTH + h * HEAD, rotary);
    }
    project_back(w->norm1, dw->norm1, w->qkv, dw->qkv, &s->norm1, s->qkv, 3 * WIDTH, work, n);
}

/* Returns the summed loss of up to GROUP windows, and adds its gradient times `share` to dw. */
static float add_group(const Model *w, Model *dw, const Vec *rotary, const int64_t *tokens,
                       const int64_t *labels, int count, float share, Work *work) {
    _Alignas(64) Vec rows[T];
    int n = count + count % 2; /* A window of zeros completes the last pair, and adds nothing. */
    float loss = 0;
    memset(work->stream, 0, sizeof work->stream);
    EACH(j, count) for (int i = 0; i < WIDTH; i += T) {
        EACH(t, T) rows[t] = *(Vec *)(w->embedding + tokens[j * T + t] * WIDTH + i);
        turn(rows, work->stream + j * WIDTH + i);
    }
    EACH(i, LAYERS) forward(&w->blocks[i], &work->saved[i], rotary, work, n);
    project(w->norm, w->READOUT, &work->last, work->logits, VOCAB, work, n);
    EACH(j, count) {
        Vec *logits = work->logits + j * VOCAB;
        softmax(logits, VOCAB, share);
        EACH(t, T) loss -= logf(logits[labels[j * T + t]][t] / share);
        EACH(t, T) logits[labels[j * T + t]][t] -= share;
    }
    memset(work->stream, 0, sizeof work->stream);
    project_back(w->norm, dw->norm, w->READOUT, dw->READOUT, &work->last, work->logits, VOCAB, work,
                 n);
    for (int i = LAYERS; i--;)
        backward(&w->blocks[i], &dw->blocks[i], &work->saved[i], rotary, work, n);
    EACH(j, count) for (int i = 0; i < WIDTH; i += T) {
        turn(work->stream + j * WIDTH + i, rows);
        EACH(t, T) *(Vec *)(dw->embedding + tokens[j * T + t] * WIDTH + i) += rows[t];
    }
    return loss;
}

/* Returns the mean loss of `count` windows, and writes its gradient. Both arrays are [count, 16]. */
float gradient(const Model *w, Model *dw, const Vec *rotary, const int64_t *tokens,
               const int64_t *labels, int count) {
    static _Thread_local Work own; /* It is too large for the stack. */
    Work *volatile work = &own;    /* Otherwise inner loops look its address up again. */
    float loss = 0, share = 1.f / (T * count);
    memset(dw, 0, sizeof *dw);
    for (int j = 0; j < count; j += GROUP) {
        int size = count - j < GROUP ? count - j : GROUP;
        loss += add_group(w, dw, rotary, tokens + j * T, labels + j * T, size, share, work);
    }
    return loss * share;
}

/* Takes AdamW's step number `count` along `clip * dw`, on elements from `start` to `stop`. */
void adamw(float *restrict w, const float *dw, float *restrict first, float *restrict second,
           const float *decay, int start, int stop, int count, float clip, float rate, float beta1,
           float beta2) {
    float root = sqrtf(1 - powf(beta2, count)), length = rate * root / (1 - powf(beta1, count));
    for (int i = start; i < stop; i++) {
        float g = clip * dw[i];
        first[i] = beta1 * first[i] + (1 - beta1) * g;
        second[i] = beta2 * second[i] + (1 - beta2) * g * g;
        w[i] -= rate * decay[i] * w[i] + length * first[i] / (sqrtf(second[i]) + 1e-8f * root);
    }
}

/* One Newton-Schulz iteration from x to y, with Muon's coefficients. PyTorch runs it in bf16. */
static void iterate(const Vec *x, Vec *y, int rows, int strips) {
    _Alignas(64) Vec gram[rows / T * rows], factor[rows / T * rows];
    gram_of(x, gram, rows, strips);
    gram_of(gram, factor, rows, rows / T);
    EACH(i, rows / T * rows) factor[i] = 2.0315f * factor[i] - 4.775f * gram[i];
    EACH(i, rows) factor[i / T * rows + i][i % T] += 3.4445f;
    square_times(factor, x, y, rows, strips);
}

/* Copies between a weight matrix and Muon's strips, which hold a tall matrix transposed. */
static void rearrange(Vec *matrix, Vec *strips, int outputs, int inputs, int to_strips) {
    int is_tall = outputs > inputs, width = inputs / T;
    EACH(r, outputs / T) EACH(c, width) {
        _Alignas(64) Vec rows[2][T];
        Vec *corner = matrix + r * inputs + c;
        Vec *tile = strips + (is_tall ? r * inputs + c * T : c * outputs + r * T);
        EACH(i, T) rows[0][i] = to_strips ? corner[i * width] : tile[i];
        if (is_tall) turn(rows[0], rows[1]);
        EACH(i, T) *(to_strips ? tile + i : corner + i * width) = rows[is_tall][i];
    }
}

/* Takes Muon's step along `clip * dw`, on the matrix [outputs, inputs] that begins at `start`. */
void muon(float *restrict w, const float *dw, float *restrict momentum, int start, int outputs,
          int inputs, float clip, float rate, float mu, float decay) {
    int size = outputs * inputs / T, rows = outputs < inputs ? outputs : inputs;
    _Alignas(64) Vec x[2][size], squares = {0};
    EACH(i, size) {
        Vec fresh = (1 - mu) * clip * ((Vec *)(dw + start))[i], *kept = (Vec *)(momentum + start);
        kept[i] = fresh + mu * kept[i];
        x[1][i] = fresh + mu * kept[i];
        squares += x[1][i] * x[1][i];
    }
    float sum = 0;
    EACH(t, T) sum += squares[t];
    float scale = 1 / fmaxf(sqrtf(sum), 1e-7f), length = 0.2f * rate * sqrtf(size / rows * T);
    EACH(i, size) x[1][i] *= scale;
    rearrange(x[1], x[0], outputs, inputs, 1);
    EACH(i, 5) iterate(x[i % 2], x[1 - i % 2], rows, size / rows);
    rearrange(x[0], x[1], outputs, inputs, 0);
    EACH(i, size * T) w[start + i] -= rate * decay * w[start + i] + length * FLOATS(x[0])[i];
}
