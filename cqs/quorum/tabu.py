"""Weighted tabu search for a difference cover of a given size, which swaps one element at a time."""

from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from operator import index
from time import perf_counter

import numpy as np

from cqs.checks import whole_number
from cqs.errors import QuorumError
from cqs.quorum.bounds import size_lower_bound
from cqs.quorum.cover import DifferenceCover
from cqs.quorum.starts import completed, moved_at_random, starts
from cqs.quorum.walks import Integers, Walks

__all__ = ["search"]

LARGEST_MODULUS = 10_000
PATIENCE = 100  # moves without a new best after which a walk restarts
MOST_WALKS = 64  # walks at once; each has tables of about W numbers
REPORT_SECONDS = 0.5  # between calls of `progress`


def search(
    W: int,
    size: int,
    seconds: float = 30.0,
    seed: int = 0,
    progress: Callable[[int, float], None] | None = None,
    start: DifferenceCover | Iterable[int] | None = None,
) -> DifferenceCover | None:
    """Search for a difference cover of Z_W with a given number of elements, by weighted tabu search.

    Parameters
    ----------
    W : int
        Modulus, 1 to 10,000.
    size : int
        Number m of elements, from `size_lower_bound(W)` to W.
    seconds : float
        Time limit, greater than 0; may be infinite.
    seed : int
        Seed of the random numbers, at least 0. The sequence of moves depends only on `W`, `size`, `start`, `seed` and
        NumPy's random generator, which may change between versions. `seconds` only limits its length.
    progress : function, optional
        Function called with (uncovered, elapsed seconds), where `uncovered` is the smallest number of unreached
        residues so far, counting d and -d once. It is called whenever that number falls, and about twice a second.
    start : DifferenceCover or iterable of int, optional
        Starting set of every walk, with any number of residues; elements are added or removed greedily until there are
        m. A cover of another modulus is multiplied by a random unit and shifted at random, in its own modulus, for each
        walk. By default, walks start from Singer difference sets, moved in this way, and from m // 2 random residues.

    Returns
    -------
    DifferenceCover or None
        The first cover that is found, shifted so that it contains 0. None if the time was up before, which does not
        mean that there is no such cover.

    Raises
    ------
    QuorumError
        If an argument is out of range; this is checked before anything is allocated.

    Notes
    -----
    The distance of two elements with difference d is the smaller of d and W - d. Each distance 1..W//2 has a weight,
    initially 1. A move removes the element whose removal uncovers the least weight, then adds the residue that covers
    the most. Ties go to the residue that has been inside, or outside, for longest. A residue that was added or removed
    in the last move is tabu in this one. After each move, the weight of every uncovered distance increases by 1, so
    that the search escapes from local minima. A walk restarts after 100 moves without a new best. 4 to 64 walks run at
    once, fewer for larger W.

    The weights follow Morris, "The breakout method for escaping from local minima", AAAI (1993). Gao, Yao, Weise and
    Li, "An efficient local search heuristic with row weighting for the unicost set covering problem", European J.
    Operational Research 246 (2015) 750-761, use them for set covering, with the same tie-breaking and tabus. Singer
    difference sets are good starting points: they reach each residue of a smaller modulus once, so as integers they
    repeat few distances.

    A move takes O(m^2 + m U + W) for U uncovered distances: about 3 us at W = 160, 75 us at W = 1040 and 2 ms at W =
    10,000. The search can be interrupted safely, by Ctrl-C or by an exception from `progress`, since it uses no files,
    threads or global state.

    Examples
    --------
    >>> cover = search(31, 6)
    >>> cover.size, cover.is_perfect
    (6, True)
    """
    W, size = _checked(W, size)
    seed = whole_number("seed", seed, 0, "leave it out for seed 0", QuorumError)
    # `not seconds > 0` also refuses NaN
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not seconds > 0:
        raise QuorumError.of("seconds", "be a number greater than 0", repr(seconds), "leave it out for 30 seconds")
    if not (progress is None or callable(progress)):
        rule = "be a function of (uncovered, seconds gone)"
        raise QuorumError.of("progress", rule, repr(progress), "leave it out for silence")
    rng = np.random.default_rng((W, size, seed))
    begin, reported, best = perf_counter(), 0.0, W
    for walks in _walk(W, size, _starts(W, size, start, rng), rng):
        n_uncovered, elapsed = walks.n_uncovered, perf_counter() - begin
        n = int(n_uncovered.argmin())
        if progress is not None and (n_uncovered[n] < best or elapsed - reported >= REPORT_SECONDS):
            best, reported = min(best, int(n_uncovered[n])), elapsed
            progress(best, elapsed)
        if n_uncovered[n] == 0:
            elements = walks.elements[n]
            return DifferenceCover.of(W, (elements - elements.min()).tolist())
        if elapsed >= seconds:
            return None
    raise AssertionError("the walks do not end")


def _checked(W: int, size: int) -> tuple[int, int]:
    """Return the modulus and size as ints; raise QuorumError if they are out of range."""
    W = whole_number("W", W, 1, "W is the number of workers", QuorumError)
    if W > LARGEST_MODULUS:
        rule = f"be at most {LARGEST_MODULUS}, beyond which a start alone takes seconds"
        raise QuorumError.of("W", rule, W, f"construct a cover by `difference_cover({W})`")
    least = size_lower_bound(W)
    size = whole_number("size", size, 1, f"m is the number of elements, {least} to {W} for W = {W}", QuorumError)
    if size < least:
        rule = f"be at least {least}: no cover of Z_{W} has fewer than {least} elements, by counting differences"
        raise QuorumError.of("size", rule, size, f"search for {least} or more")
    if size > W:
        rule = f"be at most {W}: Z_{W} has no more than {W} elements"
        raise QuorumError.of("size", rule, size, f"search for {W} or fewer")
    return W, size


def _starts(
    W: int, size: int, start: DifferenceCover | Iterable[int] | None, rng: np.random.Generator
) -> Iterator[Integers]:
    """Return an iterator over the starting sets of walks, which may have any size."""
    if start is None:
        return starts(W, size, rng)
    if isinstance(start, DifferenceCover) and start.modulus != W:
        return (moved_at_random(start, rng) for _ in repeat(None))
    try:
        residues = {index(x) % W for x in (start.base if isinstance(start, DifferenceCover) else start)}
    except TypeError:
        rule = "be a difference cover, or whole numbers"
        raise QuorumError.of("start", rule, repr(start), "leave it out for sets of Singer and random ones") from None
    return repeat(np.array(sorted(residues), dtype=np.int64))


def _walk(W: int, size: int, starts: Iterator[Integers], rng: np.random.Generator) -> Iterator[Walks]:
    """Run the walks forever, and yield their state after each restart and after each move."""
    walks = Walks(W, size, min(max(2**15 // W, 4), MOST_WALKS), rng)
    best = walks.n_uncovered
    last_gain = np.full(len(best), -PATIENCE)
    while True:
        for n in np.flatnonzero(walks.n_moves - last_gain >= PATIENCE):
            walks.begin(int(n), completed(W, size, next(starts), rng))
            best[n], last_gain[n] = W, walks.n_moves
            yield walks
        walks.move()
        n_uncovered = walks.n_uncovered
        last_gain[n_uncovered < best] = walks.n_moves
        np.minimum(best, n_uncovered, out=best)
        yield walks
