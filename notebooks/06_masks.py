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
# # 06 Masks: what is hidden is not computed
#
# **Question.** Few models let every token see every other. If a mask hides nine tenths of the pairs, does it save nine
# tenths of the work, without ever building an N × N array of booleans? And do all workers still have the same amount of
# work?

# %%
import matplotlib.pyplot as plt
import numpy as np

import cqs
from checks.masks import check_causal_attention, check_chat, check_window_pairs
from cqs import CyclicQuorumSet, plot
from cqs.masks import Causal, Coverage, Documents, PrefixLM, Sinks, SlidingWindow
from cqs.testing import assert_exact

# %% [markdown]
# ## A small example by hand
#
# A mask says which keys a query sees. *Causal*: query i sees keys 0 to i. A *sliding window* of 2: query i sees its own
# key and the two before it. *Documents*: a query sees the keys of its own document. *Sinks*: every query sees the
# first keys. A *prefix*: the same, and it is causal after them. As matrices, with a row for each query and a column for
# each key:

# %%
queries, keys = np.arange(6)[:, None], np.arange(6)
for mask in (Causal(), SlidingWindow(2), Documents([2, 4]), Sinks(2), PrefixLM(3)):
    print(mask)
    print(mask.visible(queries, keys).astype(int))

# %% [markdown]
# A mask is not an array, but a rule. Rules are combined by *and*, *or* and *not*, written `&`, `|` and `~`. With packed
# documents in a language model, a query sees keys of the same document that are not later:

# %%
packed = Documents([2, 4]) & Causal()
print(packed.visible(queries, keys).astype(int))
assert (packed.visible(queries, keys) == np.tril(Documents([2, 4]).visible(queries, keys))).all()

# %% [markdown]
# ## A rule answers for rectangles
#
# To decide about a tile, we need not look at all its pairs. For a causal mask, two corners are enough. If the latest
# query does not see the earliest key, the tile is empty. If the earliest query sees the latest key, it is full. So
# `classify` is fast for any size:

# %%
million = Causal()
print(million.classify(range(0, 10**6), range(10**6, 2 * 10**6)))
print(million.classify(range(10**6, 2 * 10**6), range(0, 10**6)))
print(million.classify(range(0, 10**6), range(0, 10**6)))

# %% [markdown]
# Three answers, three ways to work. An *empty* tile is dropped from the plan. A *full* one is computed as if there were
# no mask. Only in a *partial* one are scores set to −∞. There are few of these, since they lie on an edge of the mask.
#
# `count` gives the exact number of visible pairs in a rectangle, and this is the work:

# %%
assert million.count(range(10**6), range(10**6)) == 10**6 * (10**6 + 1) // 2
assert SlidingWindow(1023).count(range(10**6), range(10**6)) == 10**6 * 1024 - 1024 * 1023 // 2

# %% [markdown]
# ## A picture
#
# Four masks over 1300 tokens, and the tiles of 13 workers. Grey tiles belong to nobody. Some tiles
# are cut, and their parts belong to several workers; "Balance" below says why.

# %%
masks = [Causal(), SlidingWindow(260), PrefixLM(400), Documents([500, 100, 300, 400]) & Causal()]
titles = ["causal", "a window of 261 keys", "a prefix of 400, then causal", "four documents, causal"]
shape = (1, 1300, 16)
figure, axes = plt.subplots(2, 2, figsize=(9, 9.2), layout="constrained")
for ax, mask, title in zip(axes.flat, masks, titles, strict=True):
    plan = cqs.plan(shape, shape, shape, workers=13, mask=mask)
    plot.tile_map(plan, ax=ax).set_title(title)

# %% [markdown]
# The share of the pairs that is visible, and the share of the tiles that is left:

# %%
for mask in masks:
    plan = cqs.plan(shape, shape, shape, workers=13, mask=mask)
    n_tiles = len({(tile.query.index, tile.key.index) for task in plan.tasks() for tile in task.tiles})
    print(
        f"{plan.problem.n_pairs / 1300**2:4.0%} of the pairs, {n_tiles / 169:4.0%} of the tiles: {type(mask).__name__}"
    )
    assert sum(plan.loads()) == plan.problem.n_pairs  # each visible pair is computed once

# %% [markdown]
# Smaller groups follow the edges of a mask more closely, so the two shares get closer as W grows.
#
# ## Checked by the library
#
# The three answers agree with the definition, for any rectangle. Here are a few hundred random ones:

# %%
rng = np.random.default_rng(0)
for mask in (*masks, Sinks(4) | SlidingWindow(30) & Causal(), ~Documents([700, 600])):
    for _ in range(40):
        (r0, r1), (c0, c1) = np.sort(rng.integers(0, 1301, (2, 2)), axis=1).tolist()
        rows, cols = range(r0, r1), range(c0, c1)
        visible = mask.block(rows, cols)
        assert mask.count(rows, cols) == visible.sum()
        expected = Coverage.EMPTY if not visible.any() else Coverage.FULL if visible.all() else Coverage.PARTIAL
        assert mask.classify(rows, cols) is expected

# %% [markdown]
# And attention with a rule gives the same result as with the array that the rule describes. You can also pass an array,
# if there is no rule for your mask:

# %%
q, k, v = rng.standard_normal((3, 2, 1300, 16), dtype=np.float32)
for mask in masks:
    out = cqs.attention(q, k, v, mask=mask, workers=13)
    assert_exact(out, q, k, v, mask=mask)
    array = mask.block(range(1300), range(1300))
    assert np.allclose(cqs.attention(q, k, v, mask=array), out, atol=1e-5)

# %% [markdown]
# ## Who sees nothing
#
# A mask may leave a query without any key. A softmax over nothing is 0/0. Here the answer is the identity of merging:
# output 0 and log-sum-exp −∞, and never NaN. Causal with offset −1 hides a query's own key, so query 0 sees nothing:

# %%
out, lse = cqs.attention(q, k, v, mask=Causal(-1), return_lse=True)
assert not out[:, 0].any()
assert (lse[:, 0] == -np.inf).all()
assert np.isfinite(out).all()

# %% [markdown]
# ## Balance
#
# A causal mask hides half of each pair of tiles, so loads stay equal by themselves (notebook 03). With a window they do
# not: it keeps the tiles near the diagonal, and hides all others. Packed documents are even more uneven. So for such
# masks the Scheduler counts the work in each tile, and chooses among its *holders* to make the loads more equal.

# %%
mask, W, n = Documents([2000, 500, 4000, 1500]) & Causal(), 8, 8000
plan = cqs.plan(*[(1, n, 16)] * 3, workers=W, mask=mask)
tokens = [range(g * n // W, (g + 1) * n // W) for g in range(W)]
owners = CyclicQuorumSet(W).ownership()
fixed = [sum(mask.count(tokens[g], tokens[h]) for g, h in np.argwhere(owners == i)) for i in range(W)]

figure, (left, right) = plt.subplots(1, 2, figsize=(11, 2.8), layout="constrained")
plot.load_bars(fixed, ax=left).set_title(f"By the fixed rule: {max(fixed) / np.mean(fixed):.2f} times the mean")
balanced = plan.loads()
plot.load_bars(balanced, ax=right).set_title(f"As planned: {max(balanced) / np.mean(balanced):.2f} times the mean")
limits = right.set_ylim(left.get_ylim())
assert sum(fixed) == sum(balanced)
assert max(balanced) <= max(fixed)

# %% [markdown]
# It can only choose among workers that hold both groups. With a perfect cover there is only one such worker for each
# pair, so only diagonal tiles can move. Perfect covers need the least memory, but leave the least choice. If some load
# is still more than 5 % above the mean, the Scheduler cuts some tiles by their keys, and divides them among their
# holders. (A maximum flow tells how.) So do all workers still have the same amount of work? With a window of up to a
# tenth of the sequence, nearly; with a wider one, or with documents, it depends on W:

# %%
for W in (7, 8, 13, 16, 20, 31):
    quorums = CyclicQuorumSet(W)
    n_holders = [len(quorums.holders(0, d)) for d in range(1, W)]
    plans = [cqs.plan(*[(1, n, 16)] * 3, workers=W, mask=x) for x in (SlidingWindow(799), SlidingWindow(4000), mask)]
    narrow, wide, documents = (max(each.loads()) / np.mean(each.loads()) for each in plans)
    print(
        f"W = {W:2}: {np.mean(n_holders):.2f} holders a pair; the largest load is {narrow:.2f} times the mean with a "
        f"window of a tenth, {wide:.2f} with one of half, {documents:.2f} with documents"
    )
    assert narrow < 1.05

# %% [markdown]
# ## One step further: hidden means hidden
#
# A padding token may contain anything, even NaN. Setting its score to −∞ is not enough: its weight is 0, and 0 · NaN is
# NaN. Here a hidden value has no effect:

# %%
poisoned = v.copy()
poisoned[:, 1000:] = np.nan
out = cqs.attention(q, k, poisoned, mask=Causal(), workers=13)
assert np.isfinite(out[:, :1000]).all()
assert np.isnan(out[:, 1000:]).all()  # these queries do see NaN
assert_exact(out[:, :1000], q[:, :1000], k[:, :1000], v[:, :1000], is_causal=True)

# %% [markdown]
# ## Exercise 1
#
# How many (query, key) pairs does `SlidingWindow(99)` leave visible over 1000 tokens?

# %% tags=["exercise"]
n_pairs = ...

check_window_pairs(n_pairs)

# %% [markdown]
# ## Exercise 2
#
# A chat model with attention sinks: every query sees the first 4 keys, and the last 32 keys, its own included. No query
# sees a later key. Build this mask from the ones above.

# %% tags=["exercise"]
chat = ...

check_chat(chat)

# %% [markdown]
# ## Exercise 3
#
# Build it yourself: attention by W workers in which no query sees a later key. Start from `cqs.textbook.attention`,
# which is a page of NumPy and has no mask. To read it, use `print(inspect.getsource(cqs.textbook))`, after
# `import inspect` and `import cqs.textbook`. Your function may be as slow as you like.

# %% tags=["exercise"]
my_attention = ...  # a function of (q, k, v, workers), with arrays of shape (tokens, width)

check_causal_attention(my_attention)

# %% [markdown]
# ## References
#
# - I. Beltagy et al., *Longformer*, arXiv 2004.05150: sliding windows.
# - G. Xiao et al., *Efficient Streaming Language Models with Attention Sinks*, arXiv 2309.17453.
# - J. Dong et al., *Flex Attention*, arXiv 2412.05496: masks as functions, and blocks that are empty, partial or
#   full.
# - R. L. Graham, *Bounds on multiprocessing timing anomalies*, SIAM J. Appl. Math. 17 (1969) 416–429: longest first.
