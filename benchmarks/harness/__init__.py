"""The code that runs, times and reports benchmarks."""
