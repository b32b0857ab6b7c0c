"""Tests of the source distribution, the wheel and the installed package."""
