"""A thread that the system holds up keeps no arrays of finished work alive, which would break the budget."""

import threading
import weakref

import numpy as np

from cqs.backend.threads import Threads


def test_work_that_a_busy_pool_has_not_begun_is_let_go() -> None:
    threads, may_go_on = Threads(), threading.Event()
    try:
        for _ in range(2):
            threads._pool(2).submit(may_go_on.wait)
        array = np.zeros(4)
        watched = weakref.ref(array)
        threads.share([0, 1], lambda item, _, array=array: array.fill(item), 2)
        del array
        assert watched() is None
    finally:
        may_go_on.set()
        threads.shutdown()
