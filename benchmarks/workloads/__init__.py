"""The operations that the benchmarks measure, with one module per feature."""
