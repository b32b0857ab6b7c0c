"""The types and SQL that the sync and async APIs share, with one package for each feature.

`_citus/` and `_batching/` build on these packages, which import neither.
"""
