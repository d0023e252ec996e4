"""The plain formulas, and the rule that compares results with them. `cqs.testing` and `cqs.verify` are built on these.

They use NumPy only, and no kernel, merge or region of the code that they test. They share with it the definition of
masks, and which log-sum-exps count as huge or as those of empty rows.
"""
