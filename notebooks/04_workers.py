# ---
# jupyter:
#   jupytext:
#     formats: ipynb,py:percent
#   kernelspec:
#     display_name: Python 3
#     language: python
#     name: python3
# ---

# %% [markdown]
# # 04 The Workers: partial results that stay finite
#
# **Question.** A worker sees only some of the keys. What should it send back, so that the parts can be merged, and no
# number overflows on the way?

# %%
import matplotlib.pyplot as plt
import numpy as np

import cqs
from checks.workers import check_lse, check_overflow
from cqs import ArraySource, Partial, Worker, merge
from cqs.kernels import KERNELS
from cqs.testing import assert_exact

# %% [markdown]
# ## A small example by hand
#
# One query meets three keys. The scores are $\log 2$, $\log 3$ and $\log 5$, so the exponentials are 2, 3 and 5. The
# values are 10, 20 and 30. The output is
#
# $$ o = \frac{2 \cdot 10 + 3 \cdot 20 + 5 \cdot 30}{2 + 3 + 5} = 23. $$
#
# Now the first two keys go to one worker, and the third to another. Each can compute a numerator and a denominator.
# Worker one has 80 and 5, worker two has 150 and 5. We add the numerators, add the denominators, and get 230/10 = 23.
#
# That is what workers send in Bian and Somani's paper *CQS-Attention*: $\sum_j e^{s_j} v_j$ and $\sum_j e^{s_j}$,
# computed from the raw scores. In exact arithmetic, this is correct.

# %%
scores, values = np.log([2.0, 3.0, 5.0]), np.array([10.0, 20.0, 30.0])
parts = [slice(0, 2), slice(2, 3)]
numerators = [(np.exp(scores[part]) * values[part]).sum() for part in parts]
denominators = [np.exp(scores[part]).sum() for part in parts]
assert np.isclose(sum(numerators) / sum(denominators), 23)
numerators, denominators

# %% [markdown]
# ## What goes wrong at score 1000
#
# Every floating-point type has a largest number. The exponential of 1000 is larger and becomes infinity, and infinity
# over infinity is NaN, "not a number". At −1000 all exponentials are rounded to 0, and 0/0 is NaN, too. The right
# answer is 20 in both cases, the mean, since equal scores give equal weights.

# %%
for score in (0.0, 1000.0, -1000.0):
    equal = np.full(3, score)
    with np.errstate(all="ignore"):
        raw = (np.exp(equal) * values).sum() / np.exp(equal).sum()
    q, k, v = np.array([[[score]]]), np.ones((1, 3, 1)), values[None, :, None]
    print(f"score {score:6}: raw exponentials give {raw}, cqs gives {cqs.attention(q, k, v, scale=1.0)[0, 0, 0]}")
    assert np.isclose(cqs.attention(q, k, v, scale=1.0)[0, 0, 0], 20)

# %% [markdown]
# Overflow starts long before 1000. The limit is the logarithm of the largest number of the type, and for float16 that
# is a small score:

# %%
for dtype in (np.float16, np.float32, np.float64):
    print(f"{np.dtype(dtype).name}: exp overflows above {np.log(float(np.finfo(dtype).max)):.2f}")

# %% [markdown]
# ## The remedy: a mean and a logarithm
#
# Send the *output* o of the part, which is a mean of values and so never larger than they are. And send the
# *log-sum-exp* $\ell = \log \sum_j e^{s_j}$, which is about as large as the largest score. Neither can overflow if
# the scores do not.
#
# To compute $\ell$, let t be the largest score, and use $\ell = t + \log \sum_j e^{s_j - t}$. Now every exponent is
# at most 0, and one of them is 0. The sum is at least 1.
#
# From these two numbers we can get the old ones back: $e^\ell$ is the denominator, so $e^\ell o$ is the numerator. To
# merge two parts, add both denominators and both numerators, and divide:
#
# $$ o = \frac{e^{\ell_a} o_a + e^{\ell_b} o_b}{e^{\ell_a} + e^{\ell_b}}
# = e^{\ell_a - \ell} o_a + e^{\ell_b - \ell} o_b, \qquad \ell = \log(e^{\ell_a} + e^{\ell_b}). $$
#
# In the last form no exponent is above 0. This is `cqs.merge`. For the example, $\ell_a = \ell_b = \log 5$, $o_a = 16$
# and $o_b = 30$: equal weights, and $(16 + 30)/2 = 23$. (A third number, `rest`, is the rounding error of $\ell$.
# Without it, scores near 1000 can cost two or three digits.)

# %%
a = Partial(np.array([[16.0]]), np.array([np.log(5.0)]))
b = Partial(np.array([[30.0]]), np.array([np.log(5.0)]))
both = merge(a, b)
assert np.isclose(both.out[0, 0], 23)
assert np.isclose(both.lse[0], np.log(10))

# %% [markdown]
# ## A picture
#
# Two keys in float32, with scores s and −s, and values 1 and 0. The output is $1/(1 + e^{-2s})$, close to 1. On the
# left, raw exponentials give it only up to s = 88, where the orange line ends. After that they give NaN. On the right,
# the log-sum-exp has no such limit: it is about as large as the larger score.

# %%
s = np.linspace(0, 150, 301, dtype=np.float32)
k, v = np.array([[[1], [-1]]], dtype=np.float32), np.array([[[1], [0]]], dtype=np.float32)
with np.errstate(all="ignore"):
    raw = np.exp(s) / (np.exp(s) + np.exp(-s))
out, lse = cqs.attention(s[None, :, None], k, v, scale=1.0, return_lse=True)

figure, (left, right) = plt.subplots(1, 2, figsize=(9, 3), layout="constrained")
left.plot(s, raw, color="#E69F00", lw=4, label="by raw exponentials")
left.plot(s, out[0, :, 0], color="black", lw=1, label="by cqs")
left.set(xlabel="score s", ylabel="output", ylim=(0, 1.1))
right.plot(s, lse[0], color="#0072B2")
right.set(xlabel="score s", ylabel="log-sum-exp")
legend = left.legend(loc="lower right")

# %%
assert np.isnan(raw[s > 88.8]).all()
assert np.isfinite(out).all()
assert np.isfinite(lse).all()

# %% [markdown]
# ## A Worker runs a Task
#
# A `Worker` has a problem, a source of tokens, and a kernel. It runs tasks, and stores nothing between them. Here are 4
# heads of 700 tokens, and task 2 of 7. A group of queries, with the keys that they meet in this task, is a *strip*.
# Each strip gives one `Partial`.

# %%
rng = np.random.default_rng(0)
q, k, v = rng.standard_normal((3, 4, 700, 16), dtype=np.float32)
plan = cqs.plan(q, k, v, workers=7)
worker = Worker(plan.problem, ArraySource(q, k, v), KERNELS["reference"].attend)
result = worker.run(plan.task(2))
for strip, partial in zip(result.task.strips, result.partials, strict=True):
    keys = [group.index for group in strip.keys]
    print(
        f"queries of group {strip.query.index}, keys of groups {keys}: out {partial.out.shape}, lse {partial.lse.shape}"
    )

# %% [markdown]
# ## Checked by the library: a worker needs its own groups only
#
# The best way to show that a worker reads nothing else is to destroy everything else. We put NaN into every token that
# worker 2 does not hold. If it used one of them, NaN would spread to the result. But the result is the same as before,
# bit for bit.

# %%
spoiled = [np.full_like(x, np.nan) for x in (q, k, v)]
for group in plan.task(2).key_groups:
    for x, original in zip(spoiled, (q, k, v), strict=True):
        x[:, group.start : group.stop] = original[:, group.start : group.stop]

again = Worker(plan.problem, ArraySource(*spoiled), KERNELS["reference"].attend).run(plan.task(2))
for before, after in zip(result.partials, again.partials, strict=True):
    assert np.array_equal(before.out, after.out)
    assert np.array_equal(before.lse, after.lse)
print(f"{np.isnan(spoiled[0]).mean():.0%} of the tokens are NaN, and worker 2 did not notice")

# %% [markdown]
# This also shows why a failed task can simply run again, on any machine: it gives the same result, up to
# rounding if the processor is another.
#
# ## Checked by the library: stability
#
# Even with scores above ten thousand, in float32, results are as exact as those of the formula that subtracts the
# maximum:

# %%
for scale in (1e-3, 1.0, 1e3):
    out, lse = cqs.attention(q, k, v, scale=scale, workers=7, return_lse=True)
    assert_exact(out, q, k, v, scale=scale, lse=lse)
    print(f"scale {scale:6}: log-sum-exps from {lse.min():.1f} to {lse.max():.1f}")

# %% [markdown]
# If we add a constant to all scores of a query, the weights do not change, and the log-sum-exp grows by this constant.
# You can use this to test any attention layer, without reading its code.

# %%
shift = np.full((1, 1), 50.0, dtype=np.float32)
plain, plain_lse = cqs.attention(q, k, v, return_lse=True)
moved, moved_lse = cqs.attention(q, k, v, bias=shift, return_lse=True)
assert np.allclose(moved, plain, atol=1e-5)
assert np.allclose(moved_lse, plain_lse + 50, atol=1e-4)

# %% [markdown]
# ## One step further: half precision
#
# Inputs are often float16 or bfloat16. Scores and sums are then kept in float32. A partial result is float32, too,
# because it will be merged with others, and rounding to 16 bits each time would lose accuracy. Only the final result is
# rounded.

# %%
halves = [x.astype(np.float16) for x in (q, k, v)]
half_plan = cqs.plan(*halves, workers=7)
half = Worker(half_plan.problem, ArraySource(*halves), KERNELS["numpy"].attend).run(half_plan.task(2))
assert half.partials[0].out.dtype == np.float32
out = cqs.attention(*halves, workers=7)
assert out.dtype == np.float16
assert_exact(out, *halves)

# %% [markdown]
# ## Exercise 1
#
# A query sees 1000 keys, all with the score x. Which is the largest whole number x for which the sum of their
# exponentials is still finite in float32?

# %% tags=["exercise"]
overflow = ...

check_overflow(overflow)

# %% [markdown]
# ## Exercise 2
#
# Write a function that returns the log-sum-exp of a list of scores. Scores may be 1000 or −1000, some or all of them
# may be −inf, and the list may be empty. The exponential of −inf is 0, and the logarithm of 0 counts as −inf.

# %% tags=["exercise"]
my_lse = ...  # a function: its name, if you write it above with `def`, or `lambda scores: ...`

check_lse(my_lse)

# %% [markdown]
# ## References
#
# - M. Milakov and N. Gimelshein, *Online normalizer calculation for softmax*, arXiv 1805.02867.
# - P. Blanchard, D. J. Higham and N. J. Higham, *Accurately computing the log-sum-exp and softmax functions*, IMA J.
#   Numer. Anal. 41 (2021) 2311–2330.
# - Y. Bian and A. K. Somani, *CQS-Attention*, IEEE Access 13 (2025) 35527–35538: numerators and denominators of raw
#   scores.
