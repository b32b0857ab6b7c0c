"""Tests of duration arguments, the clock and the redaction of untrusted text."""
