// Enough of CUDA C++ to run a kernel on the CPU, a block of threads after another. Each thread is a fiber, which hands
// over to the next where it has to wait for the others; so all of them must get to every barrier and every shuffle.
// A warp runs up to a barrier of the block before the next warp begins, so that a missing barrier shows.
#include <setjmp.h>
#include <ucontext.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <tuple>
#include <utility>
#include <vector>

using std::exp, std::fmax, std::isfinite, std::log, std::max, std::min;

#define __global__
#define __device__
#define __shared__ static
#define __align__(n) alignas(n)
#define __launch_bounds__(...)

struct alignas(8) float2 { float x, y; };

struct Place { unsigned x = 0, y = 0, z = 0; };
static Place threadIdx, blockIdx, blockDim, gridDim;

namespace on_cpu {
constexpr int most_threads = 1024, stack_bytes = 1 << 16;
ucontext_t scheduler, start[most_threads];
jmp_buf scheduled, left[most_threads];  // jumps cost less than changes of context, which ask the kernel
char* stacks = new char[(size_t)most_threads * stack_bytes];
bool is_started[most_threads], is_done[most_threads], is_at_barrier;
double slots[most_threads];
void (*body)();
char* shared_bytes;  // dynamic shared memory

void enter() {
    body();
    is_done[threadIdx.x] = true;
    _longjmp(scheduled, 1);
}

void wait(bool for_block) {  // the scheduler goes round the threads, so when it comes back the others have got here
    const unsigned thread = threadIdx.x;
    is_at_barrier = for_block;
    if (!_setjmp(left[thread])) _longjmp(scheduled, 1);
}

void resume(int i) {
    threadIdx.x = i;
    if (_setjmp(scheduled)) return;
    if (is_started[i]) _longjmp(left[i], 1);
    is_started[i] = true;
    start[i].uc_stack.ss_sp = stacks + (size_t)i * stack_bytes;
    start[i].uc_stack.ss_size = stack_bytes;
    makecontext(&start[i], enter, 0);
    setcontext(&start[i]);
}

bool run_warp(int first, int last) {  // up to the next barrier of the block; false if it has ended instead
    for (bool is_any_left = true; is_any_left;) {
        is_any_left = is_at_barrier = false;
        for (int i = first; i < last; ++i)
            if (!is_done[i]) {
                resume(i);
                is_any_left = true;
            }
        if (is_at_barrier) return true;
    }
    return false;
}

void run_block(int n_threads) {
    getcontext(&scheduler);
    for (int i = 0; i < n_threads; ++i) {
        start[i] = scheduler;
        is_started[i] = is_done[i] = false;
    }
    for (bool is_any_left = true; is_any_left;) {
        is_any_left = false;
        for (int i = 0; i < n_threads; i += 32) is_any_left |= run_warp(i, std::min(i + 32, n_threads));
    }
}

template <typename... P, size_t... I>
void launch(void (*kernel)(P...), int grid, int threads, void** arguments, std::index_sequence<I...>) {
    static std::tuple<P...> given;
    static void (*chosen)(P...);
    given = std::tuple<P...>(*(P*)arguments[I]...);
    chosen = kernel;
    body = [] { std::apply(chosen, given); };
    gridDim.x = grid, blockDim.x = threads;
    for (blockIdx.x = 0; blockIdx.x < gridDim.x; ++blockIdx.x) run_block(threads);
}

template <typename... P>
void launch(void (*kernel)(P...), int grid, int threads, void** arguments) {
    launch(kernel, grid, threads, arguments, std::index_sequence_for<P...>());
}
}  // namespace on_cpu

inline void __syncthreads() { on_cpu::wait(true); }

inline void __syncwarp() { on_cpu::wait(false); }

template <typename T>
T __shfl_xor_sync(unsigned, T own, int step) {
    on_cpu::slots[threadIdx.x] = own;
    on_cpu::wait(false);
    const T other = (T)on_cpu::slots[threadIdx.x ^ step];
    on_cpu::wait(false);
    return other;
}

template <typename T>
T __shfl_sync(unsigned warp, T own, int lane) {
    return __shfl_xor_sync(warp, own, threadIdx.x % 32 ^ lane);
}

inline bool __any_sync(unsigned warp, bool own) {
    for (int step = 16; step > 0; step /= 2) own |= __shfl_xor_sync(warp, own, step);
    return own;
}

inline float __int_as_float(int bits) {
    float value;
    std::memcpy(&value, &bits, sizeof value);
    return value;
}

inline float __uint_as_float(unsigned bits) { return __int_as_float(bits); }

inline unsigned __float_as_uint(float value) {
    unsigned bits;
    std::memcpy(&bits, &value, sizeof bits);
    return bits;
}
