/* Binds the kernels to Python's stable ABI. It checks every size, then releases the GIL. */

#define Py_LIMITED_API 0x030B0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <string.h>

#include "kernels.h"

#define MAX_ELEMENTS (INT64_C(1) << 48)

/* The buffers that one call has borrowed. Every function below that takes it returns false with a
 * Python exception set if an argument is invalid. */
typedef struct {
    Py_buffer *views;
    Py_ssize_t count;
} Borrowed;

static bool invalid(const char *message) {
    PyErr_SetString(PyExc_ValueError, message);
    return false;
}

static bool reserve(Borrowed *borrowed, Py_ssize_t capacity) {
    borrowed->views = PyMem_Calloc((size_t)capacity, sizeof(Py_buffer));
    if (!borrowed->views) PyErr_NoMemory();
    return borrowed->views != NULL;
}

static void release(Borrowed *borrowed) {
    while (borrowed->count) PyBuffer_Release(&borrowed->views[--borrowed->count]);
    PyMem_Free(borrowed->views);
}

/* Borrows a contiguous, aligned array of items of `size` bytes, and tells their number. */
static bool borrow_any(Borrowed *borrowed, PyObject *object, int flags, int size, void *data,
                       int64_t *count) {
    Py_buffer *view = &borrowed->views[borrowed->count];
    if (PyObject_GetBuffer(object, view, flags) < 0) return false;
    borrowed->count++;
    memcpy(data, &view->buf, sizeof view->buf);
    *count = view->len / size;
    if (view->len % size) return invalid("a buffer has the wrong size");
    return !view->len || (uintptr_t)view->buf % size == 0 || invalid("a buffer is not aligned");
}

static bool borrow(Borrowed *borrowed, PyObject *object, int flags, int size, void *data,
                   int64_t expected) {
    int64_t count;
    return borrow_any(borrowed, object, flags, size, data, &count) &&
           (count == expected || invalid("a buffer has the wrong size"));
}

static bool is_tuple(PyObject *object) {
    return PyTuple_Check(object) || invalid("expected a tuple");
}

/* Reads (kind, block, scales, codes) of a vector with `length` elements. Borrows 2 buffers. */
static bool read_vector(Borrowed *borrowed, PyObject *tuple, int flags, int64_t length,
                        Vector *vector) {
    int kind, block;
    PyObject *scales, *codes;
    if (!is_tuple(tuple) || !PyArg_ParseTuple(tuple, "iiOO", &kind, &block, &scales, &codes))
        return false;
    if (kind < 0 || kind >= NUM_KINDS) return invalid("unknown kind of vector");
    int64_t num_blocks = 0, num_bytes = length * (kind == FP32 ? 4 : 2);
    if (kind != FP32 && kind != BF16) {
        if (block < 16 || TILE % block) return invalid("the block size is not supported");
        num_blocks = (length + block - 1) / block;
        num_bytes = num_blocks * (kind == INT8 ? block : block / 2);
    } else if (block) {
        return invalid("only blockwise kinds have a block size");
    }
    vector->kind = (Kind)kind;
    vector->block = block;
    return borrow(borrowed, scales, flags, 1, &vector->scales, 2 * num_blocks) &&
           borrow(borrowed, codes, flags, 1, &vector->codes, num_bytes);
}

static bool read_factors(Borrowed *borrowed, PyObject *object, int64_t num_segments,
                         Factors *factors) {
    int64_t count;
    if (!borrow_any(borrowed, object, PyBUF_SIMPLE, 4, &factors->values, &count)) return false;
    factors->is_uniform = count == 1;
    return count == 1 || count == num_segments || invalid("expected one factor per segment");
}

static bool read_ends(Borrowed *borrowed, PyObject *object, const int64_t **ends,
                      int64_t *num_segments) {
    if (!borrow_any(borrowed, object, PyBUF_SIMPLE, 8, ends, num_segments)) return false;
    if (!*num_segments) return invalid("there is no segment");
    for (int64_t i = 0; i < *num_segments; i++)
        if ((*ends)[i] <= (i ? (*ends)[i - 1] : 0) || (*ends)[i] > MAX_ELEMENTS)
            return invalid("the ends of the segments do not ascend");
    return true;
}

/* Reads a tuple of (vector, factors). Borrows 3 buffers for each. */
static bool read_terms(Borrowed *borrowed, PyObject *tuple, int64_t length, int64_t num_segments,
                       Term *terms) {
    for (Py_ssize_t i = 0; i < PyTuple_Size(tuple); i++) {
        PyObject *term = PyTuple_GetItem(tuple, i), *vector, *factors;
        if (!is_tuple(term) || !PyArg_ParseTuple(term, "OO", &vector, &factors) ||
            !read_vector(borrowed, vector, PyBUF_SIMPLE, length, &terms[i].vector) ||
            !read_factors(borrowed, factors, num_segments, &terms[i].factors))
            return false;
    }
    return PyTuple_Size(tuple) > 0 || invalid("there is no term");
}

static bool check_range(int64_t start, int64_t stop, int64_t length) {
    bool is_within = 0 <= start && start <= stop && stop <= length;
    return (is_within && start % TILE == 0 && (stop % TILE == 0 || stop == length)) ||
           invalid("the range is outside the vector, or does not consist of whole tiles");
}

/* Reads None, or room for the digest of each whole slab. Borrows 1 buffer. */
static bool read_digests(Borrowed *borrowed, PyObject *object, int64_t start, int64_t length,
                         uint8_t **digests) {
    if (object == Py_None) return true;
    if (start % SLAB) return invalid("digests need a range that starts with a slab");
    return borrow(borrowed, object, PyBUF_WRITABLE, 1, digests, length / SLAB * DIGEST_BYTES);
}

static PyObject *py_copy(PyObject *module, PyObject *arguments) {
    PyObject *py_source, *py_target;
    if (!PyArg_ParseTuple(arguments, "OO", &py_source, &py_target)) return NULL;
    Borrowed borrowed = {0};
    uint8_t *source, *target;
    int64_t length = 0;
    bool ok = reserve(&borrowed, 2) &&
              borrow_any(&borrowed, py_source, PyBUF_SIMPLE, 1, &source, &length) &&
              borrow(&borrowed, py_target, PyBUF_WRITABLE, 1, &target, length);
    if (ok) {
        Py_BEGIN_ALLOW_THREADS
        copy(source, target, length);
        Py_END_ALLOW_THREADS
    }
    release(&borrowed);
    return ok ? Py_NewRef(Py_None) : NULL;
}

static PyObject *py_carry_over(PyObject *module, PyObject *arguments) {
    PyObject *py_values, *py_pushed, *py_published;
    if (!PyArg_ParseTuple(arguments, "OOO", &py_values, &py_pushed, &py_published)) return NULL;
    Borrowed borrowed = {0};
    float *values, *pushed, *published;
    int64_t length = 0;
    bool ok = reserve(&borrowed, 3) &&
              borrow_any(&borrowed, py_values, PyBUF_WRITABLE, 4, &values, &length) &&
              borrow(&borrowed, py_pushed, PyBUF_SIMPLE, 4, &pushed, length) &&
              borrow(&borrowed, py_published, PyBUF_SIMPLE, 4, &published, length);
    if (ok) {
        Py_BEGIN_ALLOW_THREADS
        carry_over(values, pushed, published, length);
        Py_END_ALLOW_THREADS
    }
    release(&borrowed);
    return ok ? Py_NewRef(Py_None) : NULL;
}

static PyObject *py_eliminate(PyObject *module, PyObject *arguments) {
    PyObject *py_rows;
    int size;
    if (!PyArg_ParseTuple(arguments, "Oi", &py_rows, &size)) return NULL;
    Borrowed borrowed = {0};
    double *rows;
    bool is_definite = false;
    bool ok = (size > 0 || invalid("a matrix is empty")) && reserve(&borrowed, 1) &&
              borrow(&borrowed, py_rows, PyBUF_WRITABLE, 8, &rows, 2 * (int64_t)size * size);
    if (ok) {
        Py_BEGIN_ALLOW_THREADS
        is_definite = eliminate(rows, size);
        Py_END_ALLOW_THREADS
    }
    release(&borrowed);
    return ok ? PyBool_FromLong(is_definite) : NULL;
}

/* Borrows an fp32 array of two dimensions, with any strides. */
static bool borrow_matrix(Borrowed *borrowed, PyObject *object, int flags, Matrix *matrix) {
    Py_buffer *view = &borrowed->views[borrowed->count];
    if (PyObject_GetBuffer(object, view, flags | PyBUF_STRIDES) < 0) return false;
    borrowed->count++;
    if (view->ndim != 2 || view->itemsize != 4) return invalid("expected an fp32 matrix");
    if (!view->len) return invalid("a matrix is empty");
    const Py_ssize_t *shape = view->shape, *strides = view->strides;
    if ((uintptr_t)view->buf % 4 || strides[0] % 4 || strides[1] % 4)
        return invalid("a buffer is not aligned");
    *matrix = (Matrix){view->buf, shape[0], shape[1], strides[0] / 4, strides[1] / 4};
    return true;
}

static bool is_product(Matrix left, Matrix right, Matrix product) {
    if (left.columns != right.rows || product.rows != left.rows || product.columns != right.columns)
        return invalid("a matrix has the wrong size");
    return product.columns == 1 || product.column_stride == 1 ||
           invalid("the rows of a product are not contiguous");
}

static PyObject *py_matmul(PyObject *module, PyObject *arguments) {
    PyObject *py_left, *py_right, *py_product;
    int rounds = false;
    if (!PyArg_ParseTuple(arguments, "OOO|p", &py_left, &py_right, &py_product, &rounds))
        return NULL;
    Borrowed borrowed = {0};
    Matrix left, right, product;
    bool ok = reserve(&borrowed, 3) && borrow_matrix(&borrowed, py_left, PyBUF_SIMPLE, &left) &&
              borrow_matrix(&borrowed, py_right, PyBUF_SIMPLE, &right) &&
              borrow_matrix(&borrowed, py_product, PyBUF_WRITABLE, &product) &&
              is_product(left, right, product);
    if (ok) {
        Py_BEGIN_ALLOW_THREADS
        ok = matmul(left, right, product, rounds);
        Py_END_ALLOW_THREADS
        if (!ok) PyErr_NoMemory();
    }
    release(&borrowed);
    return ok ? Py_NewRef(Py_None) : NULL;
}

static PyObject *py_combine(PyObject *module, PyObject *arguments) {
    PyObject *py_terms, *py_scale, *py_ends, *py_target, *py_residual, *py_squares;
    PyObject *py_digests = Py_None;
    long long start, stop;
    if (!PyArg_ParseTuple(arguments, "O!OOLLOOO|O", &PyTuple_Type, &py_terms, &py_scale, &py_ends,
                          &start, &stop, &py_target, &py_residual, &py_squares, &py_digests))
        return NULL;
    Term *terms = PyMem_Calloc((size_t)PyTuple_Size(py_terms) + 1, sizeof(Term));
    if (!terms) return PyErr_NoMemory();
    Sum sum = {.terms = terms, .num_terms = PyTuple_Size(py_terms)};
    Borrowed borrowed = {0};
    Vector target;
    float *residual = NULL;
    double *squares = NULL;
    uint8_t *digests = NULL;
    int64_t num_segments = 0;
    bool ok = reserve(&borrowed, 3 * sum.num_terms + 7) &&
              read_ends(&borrowed, py_ends, &sum.ends, &num_segments);
    int64_t length = ok ? sum.ends[num_segments - 1] : 0;
    ok = ok && check_range(start, stop, length) &&
         read_terms(&borrowed, py_terms, length, num_segments, terms) &&
         read_factors(&borrowed, py_scale, num_segments, &sum.scale) &&
         read_digests(&borrowed, py_digests, start, length, &digests);
    if (ok && py_target != Py_None)
        ok = read_vector(&borrowed, py_target, PyBUF_WRITABLE, length, &target);
    if (ok && py_residual != Py_None)
        ok = borrow(&borrowed, py_residual, PyBUF_WRITABLE, 4, &residual, length);
    if (ok && py_squares != Py_None)
        ok = borrow(&borrowed, py_squares, PyBUF_WRITABLE, 8, &squares, num_segments);
    if (ok) {
        Py_BEGIN_ALLOW_THREADS
        combine(&sum, start, stop, py_target == Py_None ? NULL : &target, residual, squares,
                digests);
        Py_END_ALLOW_THREADS
    }
    release(&borrowed);
    PyMem_Free(terms);
    return ok ? Py_NewRef(Py_None) : NULL;
}

static PyObject *py_outer_step(PyObject *module, PyObject *arguments) {
    PyObject *py_old[3], *py_next[3], *py_gradient, *py_update, *py_digests = Py_None;
    Optimizer optimizer;
    int is_nesterov;
    long long start, stop;
    if (!PyArg_ParseTuple(arguments, "(OOO)O(fffp)LL(OOO)O|O", &py_old[0], &py_old[1], &py_old[2],
                          &py_gradient, &optimizer.learning_rate, &optimizer.momentum,
                          &optimizer.look_ahead, &is_nesterov, &start, &stop, &py_next[0],
                          &py_next[1], &py_next[2], &py_update, &py_digests))
        return NULL;
    /* Another sequence may have made its items on demand, and freed them again by now. */
    if (!is_tuple(PyTuple_GetItem(arguments, 0)) || !is_tuple(PyTuple_GetItem(arguments, 5)))
        return NULL;
    optimizer.is_nesterov = is_nesterov;
    Borrowed borrowed = {0};
    State old, next;
    Vector gradient, update;
    uint8_t *digests = NULL;
    int64_t length = 0;
    bool is_finite = false;
    bool ok = reserve(&borrowed, 11) &&
              borrow_any(&borrowed, py_old[0], PyBUF_SIMPLE, 4, &old.published, &length) &&
              borrow(&borrowed, py_old[1], PyBUF_SIMPLE, 4, &old.residual, length) &&
              borrow(&borrowed, py_old[2], PyBUF_SIMPLE, 4, &old.momentum, length) &&
              borrow(&borrowed, py_next[0], PyBUF_WRITABLE, 4, &next.published, length) &&
              borrow(&borrowed, py_next[1], PyBUF_WRITABLE, 4, &next.residual, length) &&
              borrow(&borrowed, py_next[2], PyBUF_WRITABLE, 4, &next.momentum, length) &&
              read_vector(&borrowed, py_gradient, PyBUF_SIMPLE, length, &gradient) &&
              read_vector(&borrowed, py_update, PyBUF_WRITABLE, length, &update) &&
              check_range(start, stop, length) &&
              read_digests(&borrowed, py_digests, start, length, &digests);
    if (ok) {
        Py_BEGIN_ALLOW_THREADS
        is_finite = outer_step(&old, &gradient, &optimizer, start, stop, &next, &update, digests);
        Py_END_ALLOW_THREADS
    }
    release(&borrowed);
    return ok ? PyBool_FromLong(is_finite) : NULL;
}

static PyMethodDef methods[] = {
    {"copy", py_copy, METH_VARARGS, "See `reference.copy`."},
    {"carry_over", py_carry_over, METH_VARARGS, "See `reference.carry_over`."},
    {"eliminate", py_eliminate, METH_VARARGS, "See `reference.eliminate`."},
    {"matmul", py_matmul, METH_VARARGS, "See `reference.matmul`."},
    {"combine", py_combine, METH_VARARGS, "See `reference.combine`."},
    {"outer_step", py_outer_step, METH_VARARGS, "See `reference.outer_step`."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_native",
    .m_doc = "The kernels in C.",
    .m_methods = methods,
};

PyMODINIT_FUNC PyInit__native(void) { return PyModuleDef_Init(&definition); }
