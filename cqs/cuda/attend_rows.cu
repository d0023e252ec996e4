// Attention of single rows, for those that a fast kernel made NaN or infinite. They may be wrong: a key that a row does
// not see has the weight 0, and 0 times infinity is NaN; sums of large values overflow before they are divided.
//
// Results are float32 if WIDE is defined, and else of the 16-bit type of the inputs.

#include "instructions.cuh"
#include "spans.cuh"

#ifdef FLOAT32
typedef float Input;
__device__ inline float widened(float number) { return number; }
#else
typedef unsigned short Input;
#endif

#ifdef WIDE
typedef float Result;
__device__ inline Result as_result(float number) { return number; }
__device__ inline float value_of(Result result) { return result; }
#else
typedef Input Result;
__device__ inline Result as_result(float number) { return rounded_pair(number, 0); }
__device__ inline float value_of(Result result) { return widened(result); }
#endif

constexpr unsigned WARP = 0xffffffffu;
constexpr int WIDEST = 256;

template <typename Item>
struct alignas(16) Sixteen {  // bytes, which a thread loads at once
    static constexpr int N = 16 / sizeof(Item);
    Item at[N];
};

struct Row {
    const char *query, *keys, *values;
    long long key_step, value_step;
    int width, value_width;
    float scale;
    const Span* spans;  // or null, if it only sees `band`
    long long n_spans, span_step;
    Span band;

    __device__ Span seen(long long j) const { return spans ? spans[j * span_step] : band; }

    __device__ float score(int column) const {
        const auto *a = (const Sixteen<Input>*)query, *b = (const Sixteen<Input>*)(keys + column * key_step);
        float sum = 0;
        for (int i = 0; i < width / Sixteen<Input>::N; ++i) {
            const Sixteen<Input> x = a[i], y = b[i];
            for (int n = 0; n < Sixteen<Input>::N; ++n) sum += widened(x.at[n]) * widened(y.at[n]);
        }
        return sum * scale;
    }
};

// All functions from here on are called by a whole warp.

__device__ inline bool are_finite(const Result* results, int n) {
    bool is_finite = true;
    for (int i = threadIdx.x % 32; i < n / Sixteen<Result>::N; i += 32) {
        const Sixteen<Result> some = ((const Sixteen<Result>*)results)[i];
        for (int j = 0; j < Sixteen<Result>::N; ++j) is_finite &= isfinite(value_of(some.at[j]));
    }
    return !__any_sync(WARP, !is_finite);
}

// Returns the sum of exp(score - shift), and finds that shift. It stops at a NaN, so that inputs full of NaN are fast.
__device__ inline float total_weight(const Row& row, float& shift) {
    float top = minus_infinity(), total = 0;
    for (long long j = 0; j < row.n_spans; ++j)
        for (Span span = row.seen(j); span.first < span.stop && !__any_sync(WARP, total != total); span.first += 32)
            if (const int column = span.first + threadIdx.x % 32; column < span.stop) {
                const float score = row.score(column), before = top;
                top = fmax(top, score);
                total = total * exp(before - shift_of(top)) + exp(score - shift_of(top));
            }
    shift = top;
    for (int step = 16; step > 0; step /= 2) shift = fmax(shift, __shfl_xor_sync(WARP, shift, step));
    shift = shift_of(shift);
    total *= exp(top - shift);
    for (int step = 16; step > 0; step /= 2) total += __shfl_xor_sync(WARP, total, step);
    return total;
}

// Weights are divided by their total first, since a sum of large values might overflow.
__device__ inline void recompute(const Row& row, Result* out, float* lse) {
    const int lane = threadIdx.x % 32;
    float shift, sums[WIDEST / 32] = {};
    const float total = total_weight(row, shift);
    for (long long j = 0; j < row.n_spans && total > 0; ++j)
        for (Span span = row.seen(j); span.first < span.stop; span.first += 32) {
            const float own = span.first + lane < span.stop ? exp(row.score(span.first + lane) - shift) / total : 0;
            float recent[WIDEST / 32] = {};
            for (int key = 0; key < min(span.stop - span.first, 32); ++key) {
                const float weight = __shfl_sync(WARP, own, key);
                const Input* value = (const Input*)(row.values + (span.first + key) * row.value_step);
                for (int i = 0; i < WIDEST / 32; ++i)
                    if (32 * i + lane < row.value_width) recent[i] += weight * widened(value[32 * i + lane]);
            }
            for (int i = 0; i < WIDEST / 32; ++i) sums[i] += recent[i];
        }
    for (int i = 0; i < WIDEST / 32; ++i)
        if (32 * i + lane < row.value_width) out[32 * i + lane] = as_result(total != total ? total : sums[i]);
    if (lane == 0) *lse = shift + log(total);
}

// A warp has `at_once` rows, at most 32. Arrays and `spans` are as in attend_tiles.cu. Without spans, token t sees the
// columns from t + lowest to t + highest.
extern "C" __global__ void attend_rows(
    const char* q, long long q_entry, long long q_head, long long q_row,
    const char* k, long long k_entry, long long k_head, long long k_row,
    const char* v, long long v_entry, long long v_head, long long v_row,
    Result* out, float* lse, const Span* spans, long long n_spans, long long lowest, long long highest,
    long long n_entries, long long n_heads, long long shared, long long n_tokens, long long n_columns, long long width,
    long long value_width, float scale, long long at_once) {
    const long long n_rows = n_entries * n_heads * n_tokens, lane = threadIdx.x % 32;
    const long long first = ((long long)blockIdx.x * blockDim.x + threadIdx.x) / 32 * at_once;
    if (first >= n_rows) return;
    const int n = min(n_rows - first, at_once);
    const float own_lse = lane < n ? lse[first + lane] : 0;
    if (!__any_sync(WARP, !isfinite(own_lse)) && are_finite(out + first * value_width, n * value_width)) return;
    for (long long i = first; i < first + n; ++i) {
        if (isfinite(__shfl_sync(WARP, own_lse, i - first)) && are_finite(out + i * value_width, value_width)) continue;
        const long long token = i % n_tokens, head = i / n_tokens % n_heads, entry = i / n_tokens / n_heads;
        const Span band{int(max(token + lowest, 0LL)), int(min(token + highest + 1, n_columns))};
        const Row row{
            q + entry * q_entry + head * q_head + token * q_row,
            k + entry * k_entry + head / shared * k_head, v + entry * v_entry + head / shared * v_head, k_row, v_row,
            (int)width, (int)value_width, scale, spans ? spans + token : nullptr, n_spans, n_tokens, band};
        recompute(row, out + i * value_width, lse + i);
    }
}
