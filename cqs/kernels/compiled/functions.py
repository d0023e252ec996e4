"""Exponentials, logarithms and hyperbolic tangents of vectors, by polynomials; and sums with their errors."""

from llvmlite import ir
from numba.core import cgutils
from numba.extending import intrinsic
from numba.types import UniTuple

from .decorators import of_vectors
from .number import IS_DOUBLE, LIMITS, as_real
from .vectors import HAS_FMA, HAS_SCALING, INTEGERS, LANES, VECTOR, VECTOR_TYPE, all_less, spread, where_less

__all__ = [
    "LIFT", "UNDERFLOW", "exp", "lifted_exp", "log1p", "log_of_lifted", "tanh", "tanh_and_slope", "two_sum",
    "weight_of",
]  # fmt: skip

LIFT = 64 if IS_DOUBLE else 32  # weights are scaled by 2^LIFT, so that the smallest keep their digits
_DIGITS = LIMITS.nmant  # bits of a number after the first
_SHIFT = 129 if IS_DOUBLE else 65  # 2^(n + _SHIFT) is a normal number for all n that occur; odd, so ties go to even n
# Adding this rounds a number to an integer n. The last bits of the sum are then the exponent bits of 2^(n + _SHIFT).
_ROUNDER = as_real(1.5 * 2.0**_DIGITS + _SHIFT + LIMITS.maxexp - 1)
_LEAST_2 = as_real(LIMITS.minexp - _SHIFT)  # for these exponents and below, powers are 0
_LEAST_E = as_real(_LEAST_2 * 0.6931471805599453)
UNDERFLOW = -_LEAST_E  # scores this far below the largest have a weight of 0: 132 in float32, 798 in float64
_TO_NEAREST, _AS_SET = ir.IntType(32)(0), ir.IntType(32)(4)  # AVX-512 rounds to the nearest, or as the thread is set to
_LOG2_E = as_real(1.4426950408889634)
# ln 2 in two parts; multiples of the first are exact
_LN2_HIGH = as_real(0.6931471803691238 if IS_DOUBLE else 0.693145751953125)
_LN2_LOW = as_real(1.9082149292705877e-10 if IS_DOUBLE else 1.42860677e-6)


def _polynomial(of_float32, of_float64, factor=1.0):
    """Return an intrinsic for a factor times a polynomial, given its coefficients for either type, highest first."""

    @intrinsic
    def evaluate(typing, x):
        def generate(_, builder, __, args):
            coefficients = of_float64 if IS_DOUBLE else of_float32
            total, *others = (ir.Constant(VECTOR, [x * factor] * LANES) for x in coefficients)
            for coefficient in others if HAS_FMA else others[:-2]:
                total = builder.fmul(total, args[0], flags=("contract",))
                total = builder.fadd(total, coefficient, flags=("contract",))
            return total if HAS_FMA else _generate_last_terms(builder, args[0], total, *others[-2:])

        return VECTOR_TYPE(VECTOR_TYPE), generate

    return evaluate


def _generate_last_terms(builder, x, a, b, c):
    """Generate a x^2 + b x + c for |b x| < |c|. Without fused multiply-add, Horner's rule is off by 1.2 ulp."""
    linear, quadratic = builder.fmul(b, x), builder.fmul(builder.fmul(a, x), x)
    total = builder.fadd(c, linear)
    lost = builder.fadd(builder.fsub(c, total), linear)
    return builder.fadd(total, builder.fadd(lost, quadratic))


@intrinsic
def _times_power_of_2(typing, series, rounded):
    """Return `series` times 2^(n + `_SHIFT`), rounded once. `rounded` is n + `_ROUNDER`."""

    def generate(_, builder, __, args):
        bits = builder.shl(builder.bitcast(args[1], INTEGERS), ir.Constant(INTEGERS, [_DIGITS] * LANES))
        return builder.fmul(args[0], builder.bitcast(bits, VECTOR))

    return VECTOR_TYPE(VECTOR_TYPE, VECTOR_TYPE), generate


# 2^t for |t| <= 1/2: polynomials of degree 6 and 11 that are 1 at 0; errors 2e-9 and 2e-17
_POWER = (
    (1.5353361945e-4, 1.3398874404e-3, 9.6184373574e-3, 5.5503324712e-2, 2.4022647914e-1, 6.9314720286e-1, 1),
    (
        4.4549605981865186e-10, 7.072585949269223e-09, 1.0178062445845774e-07, 1.321544258792169e-06,
        1.525273382983612e-05, 0.0001540353044173605, 0.0013333558146416936, 0.009618129107606888, 0.0555041086648216,
        0.24022650695910097, 0.6931471805599453, 1,
    ),
)  # fmt: skip
_lifted_power, _scaled_power = (_polynomial(*_POWER, 2.0**n) for n in (LIFT - _SHIFT, LIFT))
# e^t for |t| <= ln(2) / 2, of the same degrees; errors 3e-9 and 2e-17
_SERIES = (
    (1.3821399e-3, 8.368686e-3, 4.1668262e-2, 0.16666521, 0.49999994, 1, 1),
    (
        2.510038319586702e-08, 2.7620085455018414e-07, 2.7557268464831627e-06, 2.4801521302241082e-05,
        0.00019841269863050506, 0.001388888891720967, 0.008333333333330063, 0.041666666666624136, 0.16666666666666669,
        0.5000000000000001, 1, 1,
    ),
)  # fmt: skip
_series, _lifted_series, _scaled_series = (_polynomial(*_SERIES, 2.0**n) for n in (-_SHIFT, LIFT - _SHIFT, LIFT))


def _avx512(builder, name, *operands):
    """Generate an instruction of AVX-512 for all lanes, with the usual rounding."""
    operands = *operands, ir.Constant(VECTOR, ir.Undefined), ir.IntType(LANES)(2**LANES - 1), _AS_SET
    kind, suffix = ir.FunctionType(VECTOR, [x.type for x in operands]), "pd" if IS_DOUBLE else "ps"
    function = cgutils.get_or_insert_function(builder.module, kind, f"llvm.x86.avx512.mask.{name}.{suffix}.512")
    return builder.call(function, operands)


@intrinsic
def _fraction(typing, x):
    """Return x minus the nearest integer; 0 if x is infinite."""
    return VECTOR_TYPE(VECTOR_TYPE), lambda _, builder, __, args: _avx512(builder, "reduce", *args, _TO_NEAREST)


@intrinsic
def _scaled(typing, series, x, fraction):
    """Return `series` times 2^(x - `fraction`), rounded once; 0 if x is -inf."""

    def generate(_, builder, __, args):
        whole = builder.fsub(args[1], args[2])  # no integer if it were fused with a multiplication that gives x
        return _avx512(builder, "scalef", args[0], whole)

    return VECTOR_TYPE(VECTOR_TYPE, VECTOR_TYPE, VECTOR_TYPE), generate


@of_vectors
def _lifted_exp2_by_scaling(x):
    """Do what `_lifted_exp2` does, with the same bits, in 9 instructions of AVX-512 instead of 12."""
    fraction = _fraction(x)
    return _scaled(_scaled_power(fraction), x, fraction)


@of_vectors
def _lifted_exp2(x):
    """Return 2^(x + LIFT) for x <= 60, with an error of at most 1 ulp; NaN for NaN."""
    least, rounder = spread(_LEAST_2), spread(_ROUNDER)
    powers = where_less(x, least, least, x)
    rounded = powers + rounder
    return _times_power_of_2(_lifted_power(powers - (rounded - rounder)), rounded)


lifted_exp2 = _lifted_exp2_by_scaling if HAS_SCALING else _lifted_exp2


@of_vectors
def _reduced(x):
    """Return t and n + `_ROUNDER`, where e^x = e^t 2^n, and n is an integer. Only the small t is rounded."""
    least, rounder = spread(_LEAST_E), spread(_ROUNDER)
    powers = where_less(x, least, least, x)
    rounded = powers * spread(_LOG2_E) + rounder
    whole = rounded - rounder
    return powers - whole * spread(_LN2_HIGH) - whole * spread(_LN2_LOW), rounded


@of_vectors
def exp(x):
    """Return e^x for x <= 0, with an error of about 1 ulp; NaN for NaN."""
    t, rounded = _reduced(x)
    return _times_power_of_2(_series(t), rounded)


@of_vectors
def _lifted_exp_by_scaling(x):
    """Do what `_lifted_exp` does, with the same bits, by AVX-512."""
    t, rounded = _reduced(x)
    return _scaled(_scaled_series(t), rounded, spread(_ROUNDER))


@of_vectors
def _lifted_exp(x):
    """Return e^x times 2^LIFT for x <= 41, with an error of at most 1 ulp; NaN for NaN."""
    t, rounded = _reduced(x)
    return _times_power_of_2(_lifted_series(t), rounded)


lifted_exp = _lifted_exp_by_scaling if HAS_SCALING else _lifted_exp


@of_vectors
def weight_of(x, factor):
    """Return 2^(x * factor + LIFT), for differences x from the largest score.

    Rounding the product costs up to |x| ulp, as scaling the scores does in the plain formula. If the factor is log2(e),
    scores have their scale already. They may be exact then, as at a soft cap, and so the product is avoided.
    """
    return lifted_exp(x) if factor == _LOG2_E else lifted_exp2(x * spread(factor))


# (atanh(s) / s - 1) / s^2 as a polynomial in s^2, for |s| <= 1/3; errors of atanh(s) / s: 5e-9 and 7e-18
_atanh = _polynomial(
    (1.4012126772e-1, 1.3999589783e-1, 2.0010848467e-1, 3.3333206582e-1),
    (
        0.08082022805971766, 0.04400369243072337, 0.06000536404795356, 0.06657072104827468, 0.07692785032479312,
        0.09090894718066429, 0.11111111358713932, 0.1428571428355438, 0.20000000000007292, 0.3333333333333333,
    ),
)  # fmt: skip


@of_vectors
def log1p(x):
    """Return log(1 + x) for x in [-0.3, 1], with an error of at most 2 ulp; NaN for NaN."""
    s = x / (x + spread(as_real(2)))  # log(1 + x) = 2 atanh(s)
    square = s * s
    return (s + s) + (s + s) * (square * _atanh(square))


@intrinsic
def _fraction_and_exponent(typing, x):
    """Return m between sqrt(1/2) and sqrt(2), and the integer n, such that x = m 2^n. x is positive and normal."""

    def generate(context, builder, signature, args):
        bits, shift = builder.bitcast(args[0], INTEGERS), ir.Constant(INTEGERS, [_DIGITS] * LANES)
        least = builder.bitcast(ir.Constant(VECTOR, [0.5**0.5] * LANES), INTEGERS)
        n = builder.ashr(builder.sub(bits, least), shift)
        parts = builder.bitcast(builder.sub(bits, builder.shl(n, shift)), VECTOR), builder.sitofp(n, VECTOR)
        return context.make_tuple(builder, signature.return_type, parts)

    return UniTuple(VECTOR_TYPE, 2)(VECTOR_TYPE), generate


@of_vectors
def log_of_lifted(x):
    """Return two numbers whose sum is log(x / 2^LIFT), to half an ulp of 1, for positive normal x; NaN for NaN."""
    fraction, exponent = _fraction_and_exponent(x)
    n, zero_or_nan = exponent - spread(as_real(LIFT)), x - x  # the parts of NaN are numbers
    return n * spread(_LN2_HIGH), log1p(fraction - spread(as_real(1))) + (n * spread(_LN2_LOW) + zero_or_nan)


_SMALL = as_real(0.65)
# (tanh(x) / x - 1) / x^2 as a polynomial in x^2, for |x| <= 0.65; errors of tanh(x) / x: 7e-9 and 1e-17
_tanh = _polynomial(
    (-5.5151632438e-3, 2.0469419214e-2, -5.3688022860e-2, 1.3330830342e-1, -3.3333259848e-1),
    (
        6.052277071089028e-06, -3.0275917479679182e-05, 9.171864832560293e-05, -0.0002371475243883848,
        0.0005895179288801019, -0.001455745948797281, 0.0035921178555848596, -0.00886323478311531,
        0.021869488503715003, -0.053968253967523805, 0.1333333333333269, -0.3333333333333333,
    ),
)  # fmt: skip


@of_vectors
def tanh_and_slope(x):
    """Return `tanh` and its derivative. 1 - tanh(x)^2 would lose all digits for large x, where e^(-2|x|) is used."""
    zero, one, limit = spread(as_real(0)), spread(as_real(1)), spread(_SMALL)
    size, square = where_less(x, zero, zero - x, x), x * x
    small = x + x * (square * _tanh(square))
    slope = (one - small) * (one + small)
    if all_less(size, limit):  # as for most scores under a soft cap
        return small, slope
    power = exp(zero - (size + size))
    gap = (power + power) / (one + power)  # 1 - |tanh|, whose errors are small where capped scores are largest
    large, of_large = where_less(x, zero, gap - one, one - gap), gap * (spread(as_real(2)) - gap)
    return where_less(size, limit, small, large), where_less(size, limit, slope, of_large)


@of_vectors
def tanh(x):
    """Return the hyperbolic tangent of x, with an error of at most 2 ulp; NaN for NaN."""
    return tanh_and_slope(x)[0]


@of_vectors
def two_sum(a, b):
    """Return a sum and its rounding error."""
    total = a + b
    of_b = total - a
    return total, (a - (total - of_b)) + (b - of_b)
