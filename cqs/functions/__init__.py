"""Functions that callers give as masks and to change scores: how they are tried, and how they are called."""
