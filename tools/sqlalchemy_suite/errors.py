"""The error that ends the command without a result."""


class SuiteError(Exception):
    """The tests cannot be run or compared."""
