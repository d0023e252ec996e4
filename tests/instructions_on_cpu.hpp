// What `cqs/cuda/instructions.cuh` does on a GPU, for `cuda_on_cpu.hpp`.

#if defined(FLOAT16)
inline float widened(unsigned short bits) {
    const int exponent = bits >> 10 & 31, fraction = bits & 1023;
    const float size = exponent == 31 ? (fraction ? NAN : INFINITY)
                                      : std::ldexp(fraction + (exponent ? 1024.0f : 0), std::max(exponent, 1) - 25);
    return bits >> 15 ? -size : size;
}

inline unsigned narrowed(float number) {
    if (number != number) return 0x7fff;
    if (std::signbit(number)) return 0x8000 | narrowed(-number);
    if (number >= 65520) return 0x7c00;
    const int exponent = number < 0x1p-14f ? -14 : std::ilogb(number);
    return ((exponent + 14) << 10) + (int)std::nearbyint(std::ldexp(number, 10 - exponent));
}
#else
inline float widened(unsigned short bits) { return __uint_as_float(bits << 16); }

inline unsigned narrowed(float number) {
    const unsigned bits = __float_as_uint(number);
    return number != number ? 0x7fff : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
}
#endif

namespace on_cpu {
struct Copy { char* target; const char* source; };
std::vector<Copy> copies[most_threads];
const char* rows[most_threads];
float left_factor[16][16], right_factor[8][16];  // of the warp that runs

inline void unpack(float* row, int place, unsigned word) {
    row[2 * place] = widened(word & 0xffff), row[2 * place + 1] = widened(word >> 16);
}

inline void load(unsigned (&words)[4], const char* row, bool is_transposed) {
    if ((size_t)row % 16) __builtin_trap();
    rows[threadIdx.x % 32] = row;
    wait(false);
    const int g = threadIdx.x % 32 / 4, t = threadIdx.x % 4;
    for (int m = 0; m < 4; ++m)
        for (int half = 0; half < 2; ++half) {
            const int row = is_transposed ? 2 * t + half : g, column = is_transposed ? g : 2 * t + half;
            std::memcpy((char*)&words[m] + 2 * half, rows[8 * m + row] + 2 * column, 2);
        }
    wait(false);
}
}  // namespace on_cpu

// The target is NaN from the start of a copy, and is written as late as possible.
inline void start_copy(char* target, const char* source, bool is_read) {
    if ((size_t)target % 16 || (is_read && (size_t)source % 16)) __builtin_trap();
    std::memset(target, 0xff, 16);
    on_cpu::copies[threadIdx.x].push_back({target, is_read ? source : nullptr});
}

inline void finish_copies() {
    for (const auto [target, source] : on_cpu::copies[threadIdx.x])
        source ? std::memcpy(target, source, 16) : std::memset(target, 0, 16);
    on_cpu::copies[threadIdx.x].clear();
}

inline void load_matrices(unsigned (&words)[4], const char* row) { on_cpu::load(words, row, false); }

inline void load_transposed(unsigned (&words)[4], const char* row) { on_cpu::load(words, row, true); }

inline void multiply_matrices(float (&c)[4], const unsigned* a, const unsigned* b) {
    using namespace on_cpu;
    const int g = threadIdx.x % 32 / 4, t = threadIdx.x % 4;
    for (int i = 0; i < 4; ++i) unpack(left_factor[g + i % 2 * 8], t + i / 2 * 4, a[i]);
    for (int i = 0; i < 2; ++i) unpack(right_factor[g], t + i * 4, b[i]);
    wait(false);
    for (int i = 0; i < 4; ++i) {
        double sum = c[i];
        for (int j = 0; j < 16; ++j) sum += (double)left_factor[g + i / 2 * 8][j] * right_factor[2 * t + i % 2][j];
        c[i] = sum;
        if (isfinite(c[i]) && std::abs(c[i]) > std::abs(sum)) c[i] = std::nextafter(c[i], 0.0f);
    }
    wait(false);
}

inline unsigned rounded_pair(float first, float second) { return narrowed(first) | narrowed(second) << 16; }

inline float difference(float a, float b) { return a - b; }

inline float power_of_2(float x) { return x < -126 ? 0 : std::exp2(x); }

inline char* shared_memory() { return on_cpu::shared_bytes; }
