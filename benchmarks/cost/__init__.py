"""Detect regressions by counts, which do not depend on the speed or the load of the machine."""
