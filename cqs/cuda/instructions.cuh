// Instructions of GPUs from Ampere on that CUDA C++ lacks without headers. See NVIDIA's "PTX ISA" for each.
// One of FLOAT16, BFLOAT16 and FLOAT32 is defined: the type of the inputs. 16 bits are bfloat16 for the last two.

// Starts to copy 16 bytes to shared memory, or to write zeros there if not `is_read`.
__device__ inline void start_copy(char* target, const char* source, bool is_read) {
    const unsigned address = __cvta_generic_to_shared(target);
    asm volatile("cp.async.cg.shared.global [%0], [%1], 16, %2;" ::"r"(address), "l"(source), "r"(is_read ? 16 : 0));
}

// Waits for the copies that this thread has started.
__device__ inline void finish_copies() { asm volatile("cp.async.wait_all;" ::: "memory"); }

// Loads four matrices of 8 rows of 16 bytes. Thread 8 m + r of the warp gives row r of matrix m. Thread 4 g + t gets
// word t of row g of each.
__device__ inline void load_matrices(unsigned (&words)[4], const char* row) {
    const unsigned address = __cvta_generic_to_shared(row);
    asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0, %1, %2, %3}, [%4];"
                 : "=r"(words[0]), "=r"(words[1]), "=r"(words[2]), "=r"(words[3]) : "r"(address) : "memory");
}

// The same, but the matrices have 8 x 8 numbers of 16 bits, and are transposed.
__device__ inline void load_transposed(unsigned (&words)[4], const char* row) {
    const unsigned address = __cvta_generic_to_shared(row);
    asm volatile("ldmatrix.sync.aligned.m8n8.x4.trans.shared.b16 {%0, %1, %2, %3}, [%4];"
                 : "=r"(words[0]), "=r"(words[1]), "=r"(words[2]), "=r"(words[3]) : "r"(address) : "memory");
}

#ifdef FLOAT16
#define NARROW "f16"
#else
#define NARROW "bf16"
#endif

// Adds a b^T to c, on tensor cores, and rounds towards 0. a has 16 rows of 16 numbers of 16 bits, and b has 8. Thread
// 4 g + t of the warp has the words t and t + 4 of row g of b, and of rows g and g + 8 of a, rows first. Of c it has
// the columns 2 t and 2 t + 1 of these rows, columns first.
__device__ inline void multiply_matrices(float (&c)[4], const unsigned* a, const unsigned* b) {
    asm("mma.sync.aligned.m16n8k16.row.col.f32." NARROW "." NARROW ".f32"
        " {%0, %1, %2, %3}, {%4, %5, %6, %7}, {%8, %9}, {%0, %1, %2, %3};"
        : "+f"(c[0]), "+f"(c[1]), "+f"(c[2]), "+f"(c[3])
        : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b[0]), "r"(b[1]));
}

// Rounds two numbers to 16 bits each.
__device__ inline unsigned rounded_pair(float first, float second) {
    unsigned word;
    asm("cvt.rn." NARROW "x2.f32 %0, %1, %2;" : "=r"(word) : "f"(second), "f"(first));
    return word;
}

// Returns the value of a 16-bit number.
__device__ inline float widened(unsigned short bits) {
#ifdef FLOAT16
    float number;
    asm("cvt.f32.f16 %0, %1;" : "=f"(number) : "h"(bits));
    return number;
#else
    return __uint_as_float((unsigned)bits << 16);
#endif
}

// Returns a - b, also if that is subnormal: CuPy compiles other arithmetic to give 0 then.
__device__ inline float difference(float a, float b) {
    asm("sub.rn.f32 %0, %0, %1;" : "+f"(a) : "f"(b));
    return a;
}

// 2^x, within 2 units in the last place.
__device__ inline float power_of_2(float x) {
    asm("ex2.approx.ftz.f32 %0, %0;" : "+f"(x));
    return x;
}

__device__ inline char* shared_memory() {
    extern __shared__ __align__(16) char bytes[];
    return bytes;
}
