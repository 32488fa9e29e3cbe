/* Gradient and AdamW step of the shipped dense transformer, for sequences of 16 tokens.
 *
 * The compiler's command line defines WIDTH, INNER, LAYERS, HEADS, VOCAB and EPSILON. An activation
 * is a matrix [features, 16], so each feature is two vectors of eight tokens. */

#include <math.h>
#include <stdint.h>
#include <string.h>

#define T 16
#define HEAD (WIDTH / HEADS)
#define EACH(i, count) for (int i = 0; i < (count); i++)
#define FLOATS(x) ((float *)(x))
#define INLINE static inline __attribute__((always_inline))

_Static_assert(HEAD % 4 == 0 && WIDTH % T == 0 && INNER % T == 0 && VOCAB % 4 == 0, "bad shape");

typedef float Vec __attribute__((vector_size(32), aligned(4), may_alias));
typedef int32_t Mask __attribute__((vector_size(32)));

/* The parameters, in the order of `Transformer.parameters`. */
typedef struct {
    float norm1[WIDTH], qkv[3 * WIDTH * WIDTH], out[WIDTH * WIDTH];
    float norm2[WIDTH], gate_up[2 * INNER * WIDTH], down[WIDTH * INNER];
} Block;

typedef struct {
    float embedding[VOCAB * WIDTH];
    Block blocks[LAYERS];
    float norm[WIDTH];
} Model;

/* The activations that the backward pass needs. */
typedef struct {
    Vec scale[2], unit[2 * WIDTH], output[2 * WIDTH];
} Normed;

typedef struct {
    Normed norm1, norm2;
    Vec qkv[6 * WIDTH], attention[HEADS][2 * T], mixed[2 * WIDTH];
    Vec gate_up[4 * INNER], sigmoid[2 * INNER], hidden[2 * INNER];
} __attribute__((aligned(64))) Saved;

INLINE Vec where(Mask mask, Vec a, Vec b) { return (Vec)((mask & (Mask)a) | (~mask & (Mask)b)); }

/* exp(x) for x limited to [-40, 40], because denormal numbers are slow. */
INLINE Vec exponential(Vec x) {
    Vec limit = (Vec){0} + 40;
    x = where(x > limit, limit, where(x < -limit, -limit, x));
    Mask exponent = __builtin_convertvector(x * (float)M_LOG2E + 127.5f, Mask);
    Vec rest = x - __builtin_convertvector(exponent - 127, Vec) * (float)M_LN2, sum = {0};
    static const float series[] = {1.f / 720, 1.f / 120, 1.f / 24, 1.f / 6, .5f, 1, 1};
    EACH(i, 7) sum = sum * rest + series[i];
    return sum * (Vec)(exponent << 23);
}

/* y[r, :16] is set to, or grows by, the sum over k of a[r * by_row + k * by_k] * x[k, :16]. */
INLINE void product(const float *a, int by_row, int by_k, const Vec *x, float *y, int y_stride,
                    int rows, int length, int adds) {
    for (int r = 0; r < rows; r += 4) {
        Vec sums[4][2];
        EACH(i, 4) EACH(h, 2) sums[i][h] = adds ? ((Vec *)(y + (r + i) * y_stride))[h] : (Vec){0};
#pragma GCC unroll 4
        EACH(k, length) {
            EACH(i, 4) EACH(h, 2) sums[i][h] += a[(r + i) * by_row + k * by_k] * x[2 * k + h];
        }
        EACH(i, 4) EACH(h, 2) ((Vec *)(y + (r + i) * y_stride))[h] = sums[i][h];
    }
}

/* The three products of a linear layer y = w x, where w is [outputs, inputs]. */
INLINE void linear(const float *w, const Vec *x, Vec *y, int outputs, int inputs, int adds) {
    product(w, inputs, 1, x, FLOATS(y), T, outputs, inputs, adds);
}

INLINE void transposed(const float *w, const Vec *dy, Vec *dx, int outputs, int inputs) {
    product(w, 1, inputs, dy, FLOATS(dx), T, inputs, outputs, 0);
}

INLINE void outer(const Vec *dy, const Vec *x, float *dw, int outputs, int inputs, int adds) {
    float turned[inputs / T][T][T] __attribute__((aligned(64)));
    EACH(b, inputs / T) EACH(i, T) EACH(t, T) turned[b][t][i] = FLOATS(x)[(b * T + i) * T + t];
    for (int r = 0; r < outputs; r += 4)
        EACH(b, inputs / T)
            product(FLOATS(dy) + r * T, T, 1, (Vec *)turned[b], dw + r * inputs + b * T, inputs, 4,
                    T, adds);
}

INLINE void linear_back(const float *w, float *dw, const Vec *x, const Vec *dy, Vec *dx,
                        int outputs, int inputs) {
    outer(dy, x, dw, outputs, inputs, 1);
    transposed(w, dy, dx, outputs, inputs);
}

static void norm(const float *w, const Vec *x, Normed *saved) {
    Vec squares[2] = {0};
    EACH(i, WIDTH) EACH(h, 2) squares[h] += x[2 * i + h] * x[2 * i + h];
    EACH(t, T) FLOATS(saved->scale)[t] = 1 / sqrtf(FLOATS(squares)[t] / WIDTH + (float)EPSILON);
    EACH(i, 2 * WIDTH) {
        saved->unit[i] = x[i] * saved->scale[i % 2];
        saved->output[i] = saved->unit[i] * w[i / 2];
    }
}

/* Adds to dw and dx. */
static void norm_back(const float *w, float *dw, const Normed *saved, const Vec *dy, Vec *dx) {
    Vec along[2] = {0};
    EACH(i, WIDTH) {
        Vec a = dy[2 * i] * saved->unit[2 * i], b = dy[2 * i + 1] * saved->unit[2 * i + 1];
        along[0] += a * (w[i] / WIDTH);
        along[1] += b * (w[i] / WIDTH);
        EACH(t, 8) dw[i] += (a + b)[t];
    }
    EACH(i, 2 * WIDTH)
        dx[i] += saved->scale[i % 2] * (dy[i] * w[i / 2] - saved->unit[i] * along[i % 2]);
}

/* Rotates queries and keys forward or back. `rotary` holds cosines and sines, [2, HEAD / 2, 16]. */
static void rotate(Vec *x, const Vec *rotary, float sign) {
    for (int head = 0; head < 2 * HEADS; head++, x += 2 * HEAD)
        EACH(i, HEAD) {
            Vec first = x[i], second = x[HEAD + i], sine = sign * rotary[HEAD + i];
            x[i] = first * rotary[i] - second * sine;
            x[HEAD + i] = second * rotary[i] + first * sine;
        }
}

/* Replaces each column by its softmax times `total`. */
static void softmax(Vec *x, int rows, float total) {
    EACH(h, 2) {
        Vec top = x[h], sum = {0};
        EACH(i, rows) top = where(x[2 * i + h] > top, x[2 * i + h], top);
        EACH(i, rows) sum += x[2 * i + h] = exponential(x[2 * i + h] - top);
        EACH(i, rows) x[2 * i + h] *= total / sum;
    }
}

static void forward(const Block *w, Saved *s, const Vec *rotary, Vec *x) {
    static const Mask positions[2] = {{0, 1, 2, 3, 4, 5, 6, 7}, {8, 9, 10, 11, 12, 13, 14, 15}};
    norm(w->norm1, x, &s->norm1);
    linear(w->qkv, s->norm1.output, s->qkv, 3 * WIDTH, WIDTH, 0);
    rotate(s->qkv, rotary, 1);
    EACH(head, HEADS) {
        Vec *q = s->qkv + 2 * HEAD * head, *p = s->attention[head];
        transposed(FLOATS(q + 2 * WIDTH), q, p, HEAD, T);
        EACH(i, 2 * T) p[i] = where(positions[i % 2] < i / 2, (Vec){0} - 1e30f, p[i] / sqrtf(HEAD));
        softmax(p, T, 1);
        linear(FLOATS(q + 4 * WIDTH), p, s->mixed + 2 * HEAD * head, HEAD, T, 0);
    }
    linear(w->out, s->mixed, x, WIDTH, WIDTH, 1);
    norm(w->norm2, x, &s->norm2);
    linear(w->gate_up, s->norm2.output, s->gate_up, 2 * INNER, WIDTH, 0);
    EACH(i, 2 * INNER) {
        s->sigmoid[i] = 1 / (1 + exponential(-s->gate_up[i]));
        s->hidden[i] = s->gate_up[i] * s->sigmoid[i] * s->gate_up[2 * INNER + i];
    }
    linear(w->down, s->hidden, x, WIDTH, INNER, 1);
}

static void backward(const Block *w, Block *dw, const Saved *s, const Vec *rotary, Vec *dx) {
    Saved d;
    linear_back(w->down, dw->down, s->hidden, dx, d.hidden, WIDTH, INNER);
    EACH(i, 2 * INNER) {
        Vec gate = s->gate_up[i], common = d.hidden[i] * s->sigmoid[i];
        d.gate_up[i] = common * s->gate_up[2 * INNER + i] * (1 + gate * (1 - s->sigmoid[i]));
        d.gate_up[2 * INNER + i] = common * gate;
    }
    linear_back(w->gate_up, dw->gate_up, s->norm2.output, d.gate_up, d.mixed, 2 * INNER, WIDTH);
    norm_back(w->norm2, dw->norm2, &s->norm2, d.mixed, dx);
    linear_back(w->out, dw->out, s->mixed, dx, d.mixed, WIDTH, WIDTH);
    EACH(head, HEADS) {
        const Vec *q = s->qkv + 2 * HEAD * head, *p = s->attention[head];
        Vec *dq = d.qkv + 2 * HEAD * head, *dp = d.attention[0], mean[2] = {0};
        outer(d.mixed + 2 * HEAD * head, p, FLOATS(dq + 4 * WIDTH), HEAD, T, 0);
        transposed(FLOATS(q + 4 * WIDTH), d.mixed + 2 * HEAD * head, dp, HEAD, T);
        EACH(i, T) EACH(h, 2) mean[h] += p[2 * i + h] * dp[2 * i + h];
        EACH(i, 2 * T) dp[i] = p[i] * (dp[i] - mean[i % 2]) / sqrtf(HEAD);
        linear(FLOATS(q + 2 * WIDTH), dp, dq, HEAD, T, 0);
        outer(q, dp, FLOATS(dq + 2 * WIDTH), HEAD, T, 0);
    }
    rotate(d.qkv, rotary, -1);
    linear_back(w->qkv, dw->qkv, s->norm1.output, d.qkv, d.mixed, 3 * WIDTH, WIDTH);
    norm_back(w->norm1, dw->norm1, &s->norm1, d.mixed, dx);
}

/* Returns the mean loss of `count` windows, and writes its gradient. Both arrays are [count, 16]. */
float gradient(const Model *w, Model *dw, const Vec *rotary, const int64_t *tokens,
               const int64_t *labels, int count) {
    Saved saved[LAYERS];
    _Alignas(64) Normed last;
    _Alignas(64) Vec x[2 * WIDTH], dy[2 * WIDTH], logits[2 * VOCAB];
    float loss = 0;
    memset(dw, 0, sizeof *dw);
    for (int window = 0; window < count; window++, tokens += T, labels += T) {
        EACH(t, T) EACH(i, WIDTH) FLOATS(x)[i * T + t] = w->embedding[tokens[t] * WIDTH + i];
        EACH(i, LAYERS) forward(&w->blocks[i], &saved[i], rotary, x);
        norm(w->norm, x, &last);
        linear(w->embedding, last.output, logits, VOCAB, WIDTH, 0);
        softmax(logits, VOCAB, 1.f / (T * count));
        EACH(t, T) loss -= logf(FLOATS(logits)[labels[t] * T + t] * (T * count));
        EACH(t, T) FLOATS(logits)[labels[t] * T + t] -= 1.f / (T * count);
        linear_back(w->embedding, dw->embedding, last.output, logits, dy, VOCAB, WIDTH);
        memset(x, 0, sizeof x);
        norm_back(w->norm, dw->norm, &last, dy, x);
        for (int i = LAYERS; i--;) backward(&w->blocks[i], &dw->blocks[i], &saved[i], rotary, x);
        EACH(t, T) EACH(i, WIDTH) dw->embedding[tokens[t] * WIDTH + i] += FLOATS(x)[i * T + t];
    }
    return loss / (T * count);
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
