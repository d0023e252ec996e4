"""Computation of one task: reading its inputs, calling the kernel, and dividing the task if memory runs out."""

import logging
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, groupby
from time import perf_counter
from typing import cast

from cqs.backend.arrays import concat_rows, dtype_of, is_out_of_memory, namespace_of
from cqs.errors import ShapeError
from cqs.events import Emit, TaskRetried, TileDone
from cqs.feeds import Direct, Feed
from cqs.kernel_events import kernel_events
from cqs.kernels import Attend, KeyChunk, Region, attend_per_head
from cqs.kernels.in_place import attend_in_place
from cqs.kernels.registry import merge_for
from cqs.masks import Coverage, Mask
from cqs.partial import Partial, RowRuns, clear, copy_into, merge_into
from cqs.problem import AttentionProblem, dtype_name
from cqs.schedule import Bundle, Grain, Group, Strip, Task, divide
from cqs.schedule.gathering import steps_of
from cqs.schedule.task import Read, parts_of
from cqs.scores import Scores
from cqs.sources import InputSource, Source
from cqs.types import Array

__all__ = ["Computation", "joined"]

_TRIM_STEP = 256  # rows
_log = logging.getLogger("cqs")


@dataclass(frozen=True, slots=True)
class Computation:
    """Everything needed to compute a task; see `cqs.Worker`."""

    problem: AttentionProblem
    attend: Attend
    scores: Scores | None
    grain: Grain
    source: Source
    threads: int
    emit: Emit

    def partials(self, task: Task, feed: Feed) -> Sequence[Partial]:
        """Compute a task, in parts if it does not fit in memory, and return the result of each strip."""
        return (
            tuple(self._compute_streamed(task, feed)) if self.grain.is_streamed else self._compute_resident(task, feed)
        )

    def _compute_resident(self, task: Task, feed: Feed, depth: int = 1) -> Sequence[Partial]:
        """Compute a task that holds all its keys. If memory runs out, compute the remaining strips in parts."""
        done: list[Sequence[Partial]] = []
        try:
            for partials in self._compute_bundles(task, feed):
                done.append(partials)  # noqa: PERF402  # they are needed after an error
            return done[0] if len(done) == 1 else tuple(chain(*done))
        except Exception as error:
            if not is_out_of_memory(error):
                raise
            reason = repr(error)
        feed.skip(task.index)  # outside the `except` block, so that the failed call's arrays are freed
        rest = replace(task, bundles=task.bundles[len(done) :])
        return (*chain(*done), *self._divide_and_compute(rest, reason, depth))

    def _compute_bundles(self, task: Task, feed: Feed) -> Iterator[Sequence[Partial]]:
        """Yield the results of the strips of a task, bundle by bundle."""
        inputs = feed.all_tokens(task.heads) if type(feed) is Direct and self.emit is None else None
        if inputs is None:
            return self._read_and_compute(task, feed)
        return (_rows_of(self._attend_in_place(task, bundle, *inputs), bundle) for bundle in task.bundles)

    def _read_and_compute(self, task: Task, feed: Feed) -> Iterator[Sequence[Partial]]:
        """Do what `_compute_bundles` does, by reading and holding all keys of the task."""
        chunks: dict[Group, KeyChunk] = {}
        queries: list[Array] = []
        try:
            for key in task.key_groups:
                chunks[key] = cast(KeyChunk, feed.take(Read("keys", key, task.heads), task.index))
            for bundle in task.bundles:
                queries += (feed.take(Read("queries", s.query, task.heads), task.index) for s in bundle.strips)
                partial = self._attend(task, bundle, queries, [chunks[key] for key in bundle.keys])
                _let_go(feed, queries)
                yield _rows_of(partial, bundle)
        finally:
            queries += chunks.values()
            chunks.clear()
            _let_go(feed, queries)

    def _compute_streamed(self, task: Task, feed: Feed) -> Iterator[Partial]:
        """Yield the results of the strips of a task whose keys are streamed."""
        for strip in task.strips:
            try:
                yield self._compute_strip(task, strip, feed)
                continue
            except Exception as error:  # queries and sums do not fit; `_compute_part` handles keys
                if not is_out_of_memory(error):
                    raise
                reason = repr(error)
            feed.skip(task.index)
            feed = Direct(self.source, self.emit)
            yield from self._divide_and_compute(_of_strip(task, strip), reason)

    def _compute_strip(self, task: Task, strip: Strip, feed: Feed) -> Partial:
        """Hold the queries of a strip, read its keys step by step, and merge the results; see `Grain.keys_of_a_run`."""
        group, steps = strip.query, steps_of(strip, self.grain)
        queries: Array = feed.take(Read("queries", group, task.heads), task.index)
        try:
            total = self._empty_sums(queries)
            if not self.grain.has_runs(self.problem):
                self._compute_run(task, group, queries, steps, feed, total)
                return total
            recent = self._empty_sums(queries)
            for _, run in groupby(steps, lambda step: step[0].start // self.grain.keys_of_a_run):
                self._compute_run(task, group, queries, run, feed, recent)
                for rows in self._parts_of_rows(group):
                    self._merge(total.at(..., _within(group, rows)), recent.at(..., _within(group, rows)))
                clear(recent)
            return total
        finally:
            held = [queries]
            del queries
            _let_go(feed, held)

    def _compute_run(
        self, task: Task, group: Group, queries: Array, steps: Iterable[tuple[Group, ...]], feed: Feed, total: Partial
    ) -> None:
        """Read the keys of some steps one after the other, and merge their results into an empty total."""
        begun: set[Group] = set()  # parts of the queries that have a result
        for step in steps:
            chunks = list(filter(None, (self._take_keys(task, part, feed) for part in step)))
            try:
                for rows in self._parts_of_rows(group):
                    seeing = self._skip_blind_rows(task, rows, step)
                    if not seeing:
                        continue
                    local = _within(group, seeing)
                    partial = self._compute_part(task, Strip(seeing, step), queries[..., local, :], chunks)
                    if rows in begun:
                        self._merge(total.at(..., local), partial)
                    else:
                        copy_into(total.at(..., local), partial)
                    begun.add(rows)
                    del partial
            finally:
                _let_go(feed, chunks)

    def _parts_of_rows(self, group: Group) -> Iterator[Group]:
        return parts_of(group, self.grain.rows or len(group))

    def _merge(self, total: Partial, part: Partial) -> None:
        merge_for(self.attend)(namespace_of(out=total.out), [total], [part])

    def _skip_blind_rows(self, task: Task, rows: Group, keys: Sequence[Group]) -> Group:
        """Report rows at both ends as done if they see none of the keys, and return the others."""
        seeing = _trimmed(self.problem.mask, rows.tokens, range(keys[0].start, keys[-1].stop))
        if self.emit is not None and len(seeing) < len(rows):
            n_rows = len(rows) - len(seeing)
            self.emit(TileDone(task=task.index, start=perf_counter(), n_rows=n_rows, n_columns=sum(map(len, keys))))
        return Group(rows.index, seeing.start, seeing.stop)

    def _empty_sums(self, queries: Array) -> Partial:
        """Return the partial result of queries that have seen no key yet."""
        xp, p = namespace_of(q=queries), self.problem
        return Partial.empty(
            xp, (*queries.shape[:-1], p.value_width), dtype_of(xp, p.accumulator_dtype), queries.device
        )

    def _take_keys(self, task: Task, keys: Group, feed: Feed) -> KeyChunk | None:
        """Take the next part of streamed keys; return None if there is not enough memory for it."""
        try:
            return cast(KeyChunk, feed.take(Read("keys", keys, task.heads), task.index))
        except Exception as error:
            if not is_out_of_memory(error):
                raise
            return None

    def _compute_part(self, task: Task, strip: Strip, queries: Array, chunks: list[KeyChunk]) -> Partial:
        """Compute some rows against some keys, in parts if necessary."""
        step, reason = _of_strip(task, strip), "its keys could not be read"
        if len(chunks) == len(strip.keys):
            try:
                return self._attend(task, step.bundles[0], [queries], chunks)
            except Exception as error:
                if not is_out_of_memory(error):
                    raise
                reason = repr(error)
        (partial,) = self._divide_and_compute(step, reason)
        return partial

    def _divide_and_compute(self, task: Task, reason: str, depth: int = 1) -> tuple[Partial, ...]:
        """Divide a task that did not fit in memory, and compute its parts, which may be divided again."""
        parts = divide(task)
        if len(parts) == 1:
            raise MemoryError(f"there is no memory for {task.tiles[0]}, which cannot be divided: {reason}")
        _log.warning("task %d ran out of memory and is divided (depth %d): %s", task.index, depth, reason)
        if self.emit is not None:
            self.emit(TaskRetried(task=task.index, start=perf_counter(), depth=depth, reason=reason))
        results = [(part, self._compute_resident(part, Direct(self.source, self.emit), depth + 1)) for part in parts]
        return joined(task, results)

    def _attend(self, task: Task, bundle: Bundle, queries: list[Array], chunks: list[KeyChunk]) -> Partial:
        """Call the kernel."""
        if not isinstance(self.source, InputSource):  # which checks each read
            _check_inputs(self.problem, task, bundle, queries, chunks)
        with kernel_events(self.emit, task, bundle, queries[0].shape[:-2]):
            return attend_per_head(
                self.attend,
                queries[0] if len(queries) == 1 else concat_rows(namespace_of(q=queries[0]), queries),
                chunks,
                scale=self.problem.scale,
                region=Region.of(bundle, self.problem, self.scores),
                threads=self.threads,
                block_bytes=self.grain.block_bytes,
                heads=task.heads,
            )

    def _attend_in_place(self, task: Task, bundle: Bundle, q: Array, keys: KeyChunk) -> Partial:
        """Call the kernel, given all tokens."""
        region, block_bytes = Region.of(bundle, self.problem, self.scores), self.grain.block_bytes
        return attend_in_place(
            self.attend, q, keys, scale=self.problem.scale, region=region, threads=self.threads,
            block_bytes=block_bytes, heads=task.heads,
        )  # fmt: skip


def _check_inputs(
    p: AttentionProblem, task: Task, bundle: Bundle, queries: list[Array], chunks: list[KeyChunk]
) -> None:
    """Raise a `ShapeError` unless a source has returned the arrays that it was asked for."""
    heads = task.heads
    *batch, H, G = (*p.batch, p.n_heads, p.n_kv_heads) if heads is None else (*heads.shape, len(heads.keys))
    due = [(H, len(strip.query), p.width) for strip in bundle.strips]
    due += [(G, len(key), width) for key in bundle.keys for width in (p.width, p.value_width)]
    for x, shape in zip(chain(queries, *chunks), due, strict=True):
        if tuple(x.shape) != (*batch, *shape) or dtype_name(x) != p.dtype:
            rule, got = f"return {(*batch, *shape)} of {p.dtype}", f"{tuple(x.shape)} of {dtype_name(x)}"
            raise ShapeError.of("source", rule, got, "return the tokens and heads that are asked for, in that dtype")


def _trimmed(mask: Mask, rows: range, keys: range) -> range:
    """Drop rows at both ends that see none of the keys, such as those beyond a window.

    Unless all rows remain, a multiple of `_TRIM_STEP` does. Fewer rows would get wider blocks than plans have counted.
    """
    coverage = mask.classify(rows, keys)
    if coverage is not Coverage.PARTIAL or not mask.has_edges:
        return rows[:0] if coverage is Coverage.EMPTY else rows

    def sees(some: range) -> bool:
        return mask.classify(some, keys) is not Coverage.EMPTY

    cuts = range(_TRIM_STEP, len(rows), _TRIM_STEP)
    if not cuts or (sees(rows[:_TRIM_STEP]) and sees(rows[cuts[-1] :])):
        return rows
    first = _TRIM_STEP * bisect_left(cuts, True, key=lambda n: sees(rows[:n]))
    stop = _TRIM_STEP * (1 + bisect_left(cuts, True, key=lambda n: not sees(rows[n:])))
    if stop > len(rows):  # the last step is incomplete, so begin earlier
        return rows[-(stop - first) :]
    return rows[first : max(stop, first)]


def _within(group: Group, rows: Group) -> slice:
    """Return where some rows of a group are in its arrays."""
    return slice(rows.start - group.start, rows.stop - group.start)


def _rows_of(partial: Partial, bundle: Bundle) -> Sequence[Partial]:
    """Return the result of each strip of a bundle."""
    return (partial,) if len(bundle.strips) == 1 else RowRuns(partial, bundle.rows)


def _of_strip(task: Task, strip: Strip) -> Task:
    """Return a task that consists of one strip of another."""
    return Task(task.index, (Bundle.of([strip]),), task.heads)


def _let_go(feed: Feed, groups: list[Array]) -> None:
    """Empty a list while its groups are released, so that their memory is free before the feed reads more."""
    feed.release(groups.pop(0) for _ in range(len(groups)))
    groups.clear()


def joined(task: Task, results: Sequence[tuple[Task, Sequence[Partial]]]) -> tuple[Partial, ...]:
    """Merge the results of the parts of a task into the results of its strips, in the order of the parts."""
    if not task.strips:
        return ()
    out = results[0][1][0].out
    xp, totals = namespace_of(out=out), {}
    for strip in task.strips:
        shape = (*out.shape[:-2], len(strip.query), out.shape[-1])
        totals[strip.query.start] = Partial.empty(xp, shape, out.dtype, out.device)
    starts = sorted(totals)
    for part, partials in results:
        for strip, partial in zip(part.strips, partials, strict=True):
            start = starts[bisect_right(starts, strip.query.start) - 1]
            rows = slice(strip.query.start - start, strip.query.stop - start)
            merge_into(xp, [totals[start].at(..., rows)], [partial])
    return tuple(totals[strip.query.start] for strip in task.strips)
