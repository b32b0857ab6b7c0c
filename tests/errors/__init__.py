"""Tests of the exception classes and of errors for invalid arguments."""
