"""The plain formulas, and the rule that compares results with them. `cqs.testing` and `cqs.verify` are built on these.

They use NumPy only, and none of the code that they test: no kernel, no merge, no region, and only the definition of
masks.
"""
