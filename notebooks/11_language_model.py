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
# # 11 What a language model looks at
#
# **Question.** Where does a trained language model put its attention, and which of it matters?
#
# This lesson runs a small model, SmolLM2-135M. It needs `pip install ".[notebooks]" torch transformers`. The first run
# downloads the model, 270 MB.

# %%
from importlib import resources

import matplotlib.pyplot as plt
import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import cqs
from checks.language_model import check_copy, check_equal_share, check_sinks
from cqs import plot
from cqs.masks import Causal, Documents, Sinks, SlidingWindow

# %% [markdown]
# ## A small example by hand
#
# Four tokens, one head. Each token sees itself and the tokens before it. Token 2 gives token 0 twice as much weight as
# it gives to token 1 and to itself. The others give the same weight to all that they see. With a row for each query:
#
# $$ \begin{pmatrix} 1 & 0 & 0 & 0 \\ 1/2 & 1/2 & 0 & 0 \\ 1/2 & 1/4 & 1/4 & 0 \\ 1/4 & 1/4 & 1/4 & 1/4 \end{pmatrix} $$
#
# A long text has too many weights to look at. An *attention map* summarises them in bins of consecutive tokens: it adds
# up the weights of the keys in a bin, and takes the mean over the queries in a bin. Take bins of two tokens. Query 2
# gives 1/2 + 1/4 to the first two keys, and query 3 gives them 1/4 + 1/4. The mean is 5/8.

# %%
ratios = np.array([[1, 1, 1, 1], [1, 1, 1, 1], [2, 1, 1, 1], [1, 1, 1, 1]])
q, k = np.log(ratios)[None], np.eye(4)[None]  # the scores are the logarithms of the ratios
weights = cqs.attention_map(q, k, rows=2, columns=2, is_causal=True, scale=1.0)
assert np.allclose(weights, [[1, 0], [5 / 8, 3 / 8]])

# %% [markdown]
# With one row, and a column for each key, the map shows how much of all attention each token receives:

# %%
received = cqs.attention_map(q, k, rows=1, columns=4, is_causal=True, scale=1.0)
assert np.allclose(received, [(1 + 1 / 2 + 1 / 2 + 1 / 4) / 4, 1 / 4, 1 / 8, 1 / 16])

# %% [markdown]
# ## A model reads a story
#
# The model has 30 layers with 9 heads each. `register` lets it use `cqs` for its attention. The story has 600 tokens,
# and was written for this lesson.

# %%
cqs.huggingface.register()
name = "HuggingFaceTB/SmolLM2-135M-Instruct"
tokenizer = AutoTokenizer.from_pretrained(name)
model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
model.set_attn_implementation("cqs")

story = resources.files("checks").joinpath("ferry.txt").read_text(encoding="utf-8").strip()
tokens = tokenizer(story, return_tensors="pt")["input_ids"]
print(story[:82], "...")
assert tokens.shape == (1, 600)

# %% [markdown]
# While the model reads, we record a map of every layer. Its bins have 6 tokens, but the first token has a column of its
# own. We also get the *loss*: the mean of −log p, where p is the probability that the model gave to the token that came
# next.

# %%
with torch.no_grad(), cqs.huggingface.attention_maps(model, rows=100, columns=[0, 1, *range(6, 600, 6)]) as layers:
    reading = model(tokens, labels=tokens, output_hidden_states=True)
maps = np.stack([layer_map[0] for _, layer_map in layers])  # (layers, heads, rows, columns)
print(f"{maps.shape[0] * maps.shape[1]} maps, and a loss of {reading.loss:.2f} nats per token")

# %% [markdown]
# Here are three of them. The first head gives similar weights to all tokens. The second looks at the token before. The
# third looks at the first token of the text, and at nothing else. (The colours are logarithmic: the faint stripes are
# weights of about 1 %. The first token is drawn as wide as a whole bin.)

# %%
figure, axes = plt.subplots(1, 3, figsize=(13, 3.8), layout="constrained")
for ax, (layer, head) in zip(axes, [(0, 0), (16, 0), (18, 8)], strict=True):
    plot.attention_heatmap(maps[layer, head], 600, 600, ax=ax).set_title(f"layer {layer}, head {head}")

# %% [markdown]
# ## In later layers, half of the attention goes to one token
#
# The third head is an extreme case, but not an exception. If all weights were equal, the first token would get 1.2 % of
# the attention (exercise 1). It gets far more, as the left picture shows. The right one shows how long its value vector
# is, compared with those of the other tokens.

# %%
shares = maps[..., 0].mean(axis=-1)  # (layers, heads)
with torch.no_grad():
    values = [
        layer.self_attn.v_proj(layer.input_layernorm(x))[0]
        for layer, x in zip(model.model.layers, reading.hidden_states[:-1], strict=True)
    ]
lengths = torch.stack(values).norm(dim=-1).numpy()  # (layers, tokens)
of_first, of_others = lengths[:, 0], np.median(lengths[:, 1:], axis=1)

figure, (left, right) = plt.subplots(1, 2, figsize=(11, 3.4), layout="constrained")
left.set(title="Attention that the first token gets", xlabel="layer", ylabel="share", ylim=(0, 1.02))
left.plot(shares, ".", color="grey")
left.plot(shares.mean(axis=1), label="mean of the heads")
right.set(title="Length of the values", xlabel="layer")
right.plot(of_others, label="other tokens (median)")
right.plot(of_first, label="first token")
legends = left.legend(loc="upper left"), right.legend()
print(f"From layer 12 on, the first token gets {shares[12:].mean():.0%} of the attention.")
print(f"Its values have {np.mean(of_first[12:] / of_others[12:]):.0%} of the usual length.")
assert shares[12:].mean() > 0.4

# %% [markdown]
# Why would a model learn this? The weights of a query add up to one. So a head has to look somewhere, even if no token
# has what it looks for. Since the values of the first token are short, weight that goes there adds little to the
# output. It is a way to do nothing. Such a token is called an *attention sink*.
#
# Does it depend on the word? Here are the first 100 tokens of the story, with other tokens in the first place:

# %%
firsts = ["The", " river", "7", "?", "\n"]
texts = tokens[:, :100].repeat(len(firsts), 1)
texts[:, 0] = torch.tensor([tokenizer(first)["input_ids"][0] for first in firsts])
with torch.no_grad(), cqs.huggingface.attention_maps(model, rows=1, columns=[0, 1]) as layers:
    model(texts)
of_texts = np.stack([layer_map[:, :, 0, 0] for _, layer_map in layers[12:]]).mean(axis=(0, 2))
for first, share in zip(firsts, of_texts, strict=True):
    print(f"{first!r:8} gets {share:.0%}")
assert of_texts.min() > 0.4

# %% [markdown]
# It does not: only the place counts.
#
# ## Which of it matters?
#
# To find out, we hide keys from the model, and see how much the loss rises. A query may see one of these:
#
# - the last 30 tokens, its own included
# - the first token of the text, and the last 29
# - its own block of 30 tokens, up to itself. On average these are only half as many.
#
# `cqs.masks` has rules for this (notebook 06), and `transformers` takes a mask as an array of booleans. We also record
# the maps of one layer, with every single weight.

# %%
masks = {
    "the last 30": SlidingWindow(29),
    "the first, and the last 29": (Sinks(1) | SlidingWindow(28)) & Causal(),
    "its own block of 30": Documents([30] * 20) & Causal(),
}
positions = range(600)
losses, seen = {"all before it": float(reading.loss)}, {}
for name, mask in masks.items():
    visible = torch.from_numpy(mask.block(positions, positions))[None, None]
    with torch.no_grad(), cqs.huggingface.attention_maps(model.model.layers[20], rows=600, columns=600) as layers:
        losses[name] = float(model(tokens, labels=tokens, attention_mask=visible).loss)
    [(_, layer_map)] = layers
    seen[name] = layer_map[0].mean(dim=0)  # mean of the heads
for name, loss in losses.items():
    n_keys = masks.get(name, Causal()).count(positions, positions) / 600
    print(f"{loss:.2f} nats per token if a query sees {name} ({n_keys:.1f} keys on average)")
assert losses["the first, and the last 29"] < losses["its own block of 30"] < losses["the last 30"] - 0.5

# %% [markdown]
# With the last 30 tokens, the loss rises by 2.3 nats: on average, the token that comes gets a tenth of the probability
# that it had. Replace one of the 30 by the first token, and most of the damage is gone. But the blocks are a surprise.
# Most queries do not see the first token there, and they see half as many keys. Still the loss is much lower than with
# the last 30. The maps of layer 20 show why, here for the first 120 tokens:

# %%
figure, axes = plt.subplots(1, 3, figsize=(13, 3.8), layout="constrained")
for ax, (name, weights) in zip(axes, seen.items(), strict=True):
    plot.attention_heatmap(weights[:120, :120], 120, 120, ax=ax).set_title(name)

# %% [markdown]
# On the left, queries from 30 on see no sink, and spread their attention over tokens that they do not need. On the
# right, each block has a sink of its own: its first token. So what makes a sink? The first token of a text, and of a
# block, is the only one that gets nothing but its own value from attention.
#
# Now we can answer the question. From layer 12 on, about half of the attention goes to a sink. What the sink says does
# not matter, but there has to be one. Of the rest, the nearest tokens matter most: hiding all but 29 of them costs only
# 0.6 nats.
#
# This is useful. To read a text without end, a model can keep the keys of the first few tokens and of a window, and
# forget all others. Some newer models, such as gpt-oss, need no token for this: each head learns the weight of a sink
# without a value, which is `sink_logits` in `cqs.attention`.
#
# ## One step further: heads that copy
#
# Now the model reads noise: 100 random tokens, three times in a row. Nobody can predict the first 100. But then it is
# enough to copy:

# %%
noise = torch.from_numpy(np.random.default_rng(0).integers(1000, 40_000, 100)).repeat(3)
with torch.no_grad(), cqs.huggingface.attention_maps(model, rows=300, columns=300) as layers:
    logits = model(noise[None]).logits[0]
surprise = torch.nn.functional.cross_entropy(logits[:-1], noise[1:], reduction="none").numpy()  # of tokens 1 to 299
for copy, part in enumerate(np.split(surprise, [99, 199]), start=1):
    print(f"copy {copy}: {part.mean():.1f} nats per token")
assert surprise[:99].mean() > 10 > 1 > surprise[199:].mean()

# %% [markdown]
# How does it do that? To continue, the model has to find the place where the current token was before, and look at the
# token after it. That one is 99 tokens back. So we look for the head with the most weight at this distance:

# %%
weights = np.stack([layer_map[0] for _, layer_map in layers])
copying = np.diagonal(weights, -99, axis1=2, axis2=3).mean(axis=-1)  # (layers, heads)
layer, head = np.unravel_index(copying.argmax(), copying.shape)
print(f"layer {layer}, head {head} gives {copying.max():.0%} of its attention to the token 99 back")

figure, (left, right) = plt.subplots(1, 2, figsize=(11, 4), layout="constrained")
plot.attention_heatmap(weights[layer, head], 300, 300, ax=left).set_title(f"layer {layer}, head {head}")
right.set(title="Loss", xlabel="token", ylabel="nats")
line = right.plot(range(1, 300), surprise)
assert copying.max() > 0.5

# %% [markdown]
# In the first copy, this head finds nothing, and looks at the sink: the thin line at the left edge. From token 100 on,
# it follows the text in the copies before. Such heads are called *induction heads*. In a real text they continue names
# and phrases that have occurred before.
#
# ## Exercise 1
#
# A text has four tokens. Each gives the same weight to all tokens that it sees: itself, and those before it. Which
# share of all attention does the first token get?

# %% tags=["exercise"]
share = ...

check_equal_share(share)

# %% [markdown]
# ## Exercise 2
#
# A text starts with the same token three times; then it goes on with others. How many attention sinks does it have?

# %% tags=["exercise"]
n_sinks = ...

check_sinks(n_sinks)

# %% [markdown]
# ## Exercise 3
#
# Write down what an induction head predicts: a function that gets a list of tokens, and returns the one that came after
# the last token when it occurred before. If it occurred several times, the latest counts; if never, return `None`.

# %% tags=["exercise"]
predict = ...  # a function of a list that returns a token

check_copy(predict)

# %% [markdown]
# ## References
#
# - G. Xiao et al., *Efficient Streaming Language Models with Attention Sinks*, arXiv 2309.17453: windows with and
#   without the first tokens.
# - C. Olsson et al., *In-context Learning and Induction Heads*, arXiv 2209.11895.
# - L. Ben Allal et al., *SmolLM2: When Smol Goes Big*, arXiv 2502.02737: the model.
