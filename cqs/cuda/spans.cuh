// How attend_tiles.cu and attend_rows.cu hide keys.

struct alignas(8) Span {  // of columns that a row sees; empty unless first < stop
    int first, stop;
};

__device__ inline float minus_infinity() { return -__int_as_float(0x7f800000); }

// What is subtracted from scores whose largest is `top`. For a row that has seen nothing, -inf - -inf would be NaN.
__device__ inline float shift_of(float top) { return top == minus_infinity() ? 0.0f : top; }
