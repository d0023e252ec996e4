"""The Python side of the kernel `numba`, whose loops are in `cqs.kernels.compiled`. Start with `kernel`.

`cut` divides a call into blocks of rows. `seen` finds the keys that each block sees, by `whole`, `spans`, `steps` or
`pairs`, depending on the mask; `heads` and `layouts` do so for many heads that differ. `tables` holds the answers as
integers, and `rounds` shares the work between threads. `merging` merges results, and `narrowing` rounds them to 16
bits.
"""
