// Attention in one launch, on tensor cores, as in FlashAttention-2 (Dao, arXiv 2307.08691). A block of four warps keeps
// its queries in shared memory and their sums in registers, while tiles of keys and values pass through.
//
// Rows are padded with zeros to WIDTH numbers. A warp has STRIPS times 16 rows, a tile has KEYS keys, and registers are
// limited so that BLOCKS blocks fit a multiprocessor. Rows that are not finite may be wrong; see attend_rows.cu.

#include "instructions.cuh"
#include "spans.cuh"

#ifdef FLOAT32
constexpr int ITEM = 4, PIECES = 3;  // bytes of a number, and 16-bit numbers whose sum it is
#else
constexpr int ITEM = 2, PIECES = 1;
#endif
constexpr int THREADS = 128, ROWS = 64 * STRIPS;
constexpr int ROW_BYTES = WIDTH * ITEM, PITCH = ROW_BYTES + 16;  // so that 8 rows begin in different banks
constexpr int UNROLLED = ITEM == 4 ? 1 : 8;  // steps of a product with keys; more would spill registers
constexpr int STEP = 16;  // terms that tensor cores sum at a time

#ifdef FLOAT16
constexpr float LIFT = 14;  // weights are 2^LIFT times as large, since float16 has few digits below 2^-14
#else
constexpr float LIFT = 0;
#endif

// A thread's share of 16 x 16 numbers, as `multiply_matrices` takes it: four words of two numbers, for each piece.
struct Factor {
    unsigned pieces[PIECES][4];

    // Three pieces are a float32 exactly. If it is not finite, the later ones are NaN.
    __device__ void set(int word, float first, float second) {
        for (int p = 0; p < PIECES; ++p) {
            const unsigned pair = pieces[p][word] = rounded_pair(first, second);
            first = difference(first, __uint_as_float(pair << 16));
            second = difference(second, __uint_as_float(pair & 0xffff0000));
        }
    }
};

// Adds the product of `a` with the first or last 8 rows of `b`. Of the nine products of pieces, the three smallest are
// left out. The largest is mostly exact by itself, and is added with proper rounding: see Ootomo and Yokota, arXiv
// 2203.03341.
__device__ inline void add_product(float (&sums)[4], const Factor& a, const Factor& b, int half) {
    if (PIECES == 1) return multiply_matrices(sums, a.pieces[0], b.pieces[0] + 2 * half);
    float small[4] = {}, large[4] = {};
    for (int order = PIECES - 1; order > 0; --order)
        for (int p = 0; p <= order; ++p) multiply_matrices(small, a.pieces[p], b.pieces[order - p] + 2 * half);
    multiply_matrices(large, a.pieces[0], b.pieces[0] + 2 * half);
    for (int i = 0; i < 4; ++i) sums[i] += large[i] + small[i];
}

// Loads a step of queries or keys. Terms of float32 come in another order, but in the same for both.
__device__ inline Factor load_rows(const char* row) {
    Factor factor;
    load_matrices(factor.pieces[0], row);
    if (ITEM == 2) return factor;
    unsigned later[4];
    load_matrices(later, row + 32);
    for (int i = 0; i < 4; ++i) factor.set(i, __uint_as_float(factor.pieces[0][i]), __uint_as_float(later[i]));
    return factor;
}

// Loads 16 columns of a step of values, transposed.
__device__ inline Factor load_columns(const char* corner) {
    const int lane = threadIdx.x % 32;
    Factor factor;
    if (ITEM == 2) load_transposed(factor.pieces[0], corner + lane % 16 * PITCH + lane / 16 * 16);
    for (int i = 0; i < 4 && ITEM == 4; ++i) {
        const char* number = corner + (i % 2 * 8 + lane % 4 * 2) * PITCH + (i / 2 * 8 + lane / 4) * ITEM;
        factor.set(i, *(const float*)number, *(const float*)(number + PITCH));
    }
    return factor;
}

// Numbers of a warp's rows, in matrices of 16 x 8. Element i of a matrix is in the thread's row i / 2.
template <int COLUMNS>
using Matrices = float[STRIPS][COLUMNS / 8][4];
using OfRows = float[STRIPS][2];

// The row of the block that is a thread's first or second in a strip.
__device__ inline int own_row(int strip, int half) {
    return (threadIdx.x / 32 * STRIPS + strip) * 16 + half * 8 + threadIdx.x % 32 / 4;
}

// Starts to copy the first rows of a span to a tile. What is beyond the span or `n_bytes` becomes 0, and is not read.
__device__ inline void start_tile(char* tile, const char* first, int row_step, Span span, int n_bytes) {
    constexpr int LANES = ROW_BYTES / 16, AT_ONCE = THREADS / LANES;  // threads of a row, and rows
    static_assert(THREADS % LANES == 0 && KEYS % AT_ONCE == 0);
    const int row = threadIdx.x / LANES, byte = threadIdx.x % LANES * 16;
    const int n_read = byte < n_bytes ? span.stop - span.first - row : 0;
    tile += row * PITCH + byte, first += (long long)(span.first + row) * row_step + byte;
#pragma unroll
    for (int r = 0; r < KEYS; r += AT_ONCE, first += (long long)AT_ONCE * row_step)
        start_copy(tile + r * PITCH, first, r < n_read);
}

__device__ inline void multiply_keys(Matrices<KEYS>& scores, const char* queries, const char* keys) {
    const int lane = threadIdx.x % 32;
    queries += (threadIdx.x / 32 * STRIPS * 16 + lane % 16) * PITCH + lane / 16 * 16;
    keys += (lane / 16 * 8 + lane % 8) * PITCH + lane / 8 % 2 * 16;
#pragma unroll UNROLLED
    for (int byte = 0; byte < ROW_BYTES; byte += STEP * ITEM) {
        Factor a[STRIPS];
#pragma unroll
        for (int s = 0; s < STRIPS; ++s) a[s] = load_rows(queries + s * 16 * PITCH + byte);
#pragma unroll
        for (int n = 0; n < KEYS / 8; n += 2) {
            const Factor b = load_rows(keys + n * 8 * PITCH + byte);
#pragma unroll
            for (int i = 0; i < 2 * STRIPS; ++i) add_product(scores[i / 2][n + i % 2], a[i / 2], b, i % 2);
        }
    }
}

// Turns scores into weights, relative to the largest score so far. Earlier sums are to be multiplied by `decay`.
__device__ inline void weigh(Matrices<KEYS>& scores, OfRows& top, OfRows& total, OfRows& decay, float scale) {
#pragma unroll
    for (int s = 0; s < STRIPS; ++s)
#pragma unroll
        for (int half = 0; half < 2; ++half) {
            float largest = top[s][half], sum = 0;
#pragma unroll
            for (int i = 0; i < KEYS / 4; ++i) largest = fmax(largest, scores[s][i / 2][2 * half + i % 2]);
            largest = fmax(largest, __shfl_xor_sync(0xffffffffu, largest, 1));  // four threads share a row
            largest = fmax(largest, __shfl_xor_sync(0xffffffffu, largest, 2));
            const float shift = shift_of(largest);
#pragma unroll
            for (int i = 0; i < KEYS / 4; ++i) {
                float& score = scores[s][i / 2][2 * half + i % 2];
                score = power_of_2(LIFT ? (score - shift) * scale + LIFT : (score - shift) * scale);
                sum += score;
            }
            decay[s][half] = power_of_2((top[s][half] - shift) * scale);
            total[s][half] = total[s][half] * decay[s][half] + sum;
            top[s][half] = largest;
        }
}

// A tile is summed by itself first. Otherwise, the rounding of tensor cores towards 0 would add up over all keys.
__device__ inline void add_values(
    Matrices<WIDTH>& sums, const OfRows& decay, const Matrices<KEYS>& weights, const char* values) {
    Factor a[STRIPS][KEYS / STEP];
#pragma unroll
    for (int s = 0; s < STRIPS; ++s)
#pragma unroll
        for (int j = 0; j < KEYS / STEP; ++j)
            for (int i = 0; i < 4; ++i) {
                const float* pair = weights[s][2 * j + i / 2] + i % 2 * 2;
                a[s][j].set(i, pair[0], pair[1]);
            }
#pragma unroll
    for (int n = 0; n < WIDTH / 8; n += 2) {
        Matrices<16> of_tile = {};
#pragma unroll
        for (int j = 0; j < KEYS / STEP; ++j) {
            const Factor b = load_columns(values + j * STEP * PITCH + n * 8 * ITEM);
#pragma unroll
            for (int i = 0; i < 2 * STRIPS; ++i) add_product(of_tile[i / 2][i % 2], a[i / 2][j], b, i % 2);
        }
#pragma unroll
        for (int s = 0; s < STRIPS; ++s)
#pragma unroll
            for (int i = 0; i < 8; ++i) {
                float& sum = sums[s][n + i / 4][i % 4];
                sum = sum * decay[s][i % 4 / 2] + of_tile[s][i / 4][i % 4];
            }
    }
}

// Finds the columns that any row of the block sees, and those that all see.
__device__ inline void survey(const Span* spans, Span& any, Span& all) {
    any = {0x7fffffff, 0}, all = {0, 0x7fffffff};
    for (int row = threadIdx.x % 32; row < ROWS; row += 32) {
        const Span own = spans[row];
        if (own.first < own.stop) any = {min(any.first, own.first), max(any.stop, own.stop)};
        all = {max(all.first, own.first), min(all.stop, own.stop)};
    }
    for (int step = 16; step > 0; step /= 2) {
        any.first = min(any.first, __shfl_xor_sync(0xffffffffu, any.first, step));
        any.stop = max(any.stop, __shfl_xor_sync(0xffffffffu, any.stop, step));
        all.first = max(all.first, __shfl_xor_sync(0xffffffffu, all.first, step));
        all.stop = min(all.stop, __shfl_xor_sync(0xffffffffu, all.stop, step));
    }
}

// Sets the scores outside the span of their row to -inf, whatever they were. The tile begins at column `first`.
__device__ inline void hide(Matrices<KEYS>& scores, const Span* spans, int first) {
    first += threadIdx.x % 4 * 2;
#pragma unroll
    for (int s = 0; s < STRIPS; ++s)
#pragma unroll
        for (int half = 0; half < 2; ++half) {
            const Span own = spans[own_row(s, half)];
#pragma unroll
            for (int i = 0; i < KEYS / 4; ++i) {
                const int column = i / 2 * 8 + i % 2;
                if (column < own.first - first || column >= own.stop - first)
                    scores[s][i / 2][2 * half + i % 2] = minus_infinity();
            }
        }
}

// Shared memory; `TileShape` knows its size. What is rarely needed is here to save registers.
struct Block {
    char queries[ROWS * PITCH], keys[KEYS * PITCH], values[KEYS * PITCH];
    Span part, seen[ROWS];
    long long results[ROWS];  // where a row is in `lse`, or -1 if there is no such row
    int tokens[ROWS];
    const char *k, *v;  // of the block's head
};

__device__ inline void write_rows(
    float* out, float* lse, const long long* places, int width, const Matrices<WIDTH>& sums, const OfRows& top,
    const OfRows& total, float scale) {
#pragma unroll
    for (int s = 0; s < STRIPS; ++s)
#pragma unroll
        for (int half = 0; half < 2; ++half) {
            float sum = total[s][half];
            for (int step = 1; step < 4; step *= 2) sum += __shfl_xor_sync(0xffffffffu, sum, step);
            const long long place = places[own_row(s, half)];
            if (place < 0) continue;
            const float share = sum == 0 ? 1.0f : 1 / sum;  // 0 if the row saw nothing
#pragma unroll
            for (int n = 0; n < WIDTH / 8; ++n)
                if (const int column = n * 8 + threadIdx.x % 4 * 2; column < width)
                    *(float2*)(out + place * width + column) =
                        float2{sums[s][n][2 * half] * share, sums[s][n][2 * half + 1] * share};
            if (threadIdx.x % 4 == 0) lse[place] = top[s][half] * scale + log(sum / (1 << (int)LIFT));
        }
}

// Steps are in bytes; they, and the bytes of a row, are multiples of 16. Token t sees the columns of
// spans[j * n_tokens + t] for all j < n_spans, which do not overlap; or all, if `spans` is null. The columns are cut
// into `n_parts`, each with a result of its own: `out` and `lse` are contiguous, parts x entries x heads x tokens.
// The `shared` query heads of a key head share blocks: row i is of token i / shared.
extern "C" __global__ void __launch_bounds__(THREADS, BLOCKS) attend_tiles(
    const char* q, long long q_entry, long long q_head, int q_row,
    const char* k, long long k_entry, long long k_head, int k_row,
    const char* v, long long v_entry, long long v_head, int v_row,
    float* out, float* lse, const Span* spans, int n_spans, int n_parts,
    int n_entries, int n_kv_heads, int shared, int n_tokens, int n_columns, int key_bytes, int value_bytes,
    float scale) {
    Block& block = *(Block*)shared_memory();
    if (threadIdx.x < ROWS) {
        const unsigned n_blocks = (n_tokens * shared - 1) / ROWS + 1, group = blockIdx.x / n_blocks;
        const unsigned kv_head = group % n_kv_heads, entry = group / n_kv_heads % n_entries;
        const unsigned row = (n_blocks - 1 - blockIdx.x % n_blocks) * ROWS + threadIdx.x;  // long causal rows first
        const int token = row / shared, head = row % shared;
        block.tokens[threadIdx.x] = min(token, n_tokens - 1);
        block.results[threadIdx.x] = token < n_tokens ? ((long long)group * shared + head) * n_tokens + token : -1;
        q += entry * q_entry + (kv_head * shared + head) * q_head + (long long)token * q_row;
        for (int b = 0; b < ROW_BYTES; b += 16)
            start_copy(block.queries + threadIdx.x * PITCH + b, q + b, token < n_tokens && b < key_bytes);
        if (threadIdx.x == 0) {
            const int part = group / n_kv_heads / n_entries, length = (n_columns - 1) / n_parts + 1;
            block.part = {part * length, min((part + 1) * length, n_columns)};
            block.k = k + entry * k_entry + kv_head * k_head;
            block.v = v + entry * v_entry + kv_head * v_head;
        }
    }

    Matrices<WIDTH> sums = {};
    OfRows top, total = {}, decay;
    for (int i = 0; i < 2 * STRIPS; ++i) top[i / 2][i % 2] = minus_infinity();
    for (int j = 0; j < n_spans; ++j) {
        __syncthreads();
        if (threadIdx.x < ROWS) {
            const Span own = spans ? spans[(long long)j * n_tokens + block.tokens[threadIdx.x]] : block.part;
            block.seen[threadIdx.x] = {max(own.first, block.part.first), min(own.stop, block.part.stop)};
        }
        __syncthreads();
        Span any, all;
        survey(block.seen, any, all);
        if (any.first < any.stop) start_tile(block.keys, block.k, k_row, any, key_bytes);
        while (any.first < any.stop) {  // one tile arrives while the other is multiplied
            finish_copies();
            __syncthreads();
            start_tile(block.values, block.v, v_row, any, value_bytes);
            Matrices<KEYS> scores = {};
            multiply_keys(scores, block.queries, block.keys);
            if (any.first < all.first || any.first + KEYS > all.stop) hide(scores, block.seen, any.first);
            finish_copies();
            __syncthreads();
            any.first += KEYS;
            if (any.first < any.stop) start_tile(block.keys, block.k, k_row, any, key_bytes);
            weigh(scores, top, total, decay, scale * 1.4426950408889634f);
            add_values(sums, decay, scores, block.values);
        }
    }
    finish_copies();
    write_rows(out, lse, block.results, value_bytes / ITEM, sums, top, total, scale);
}
