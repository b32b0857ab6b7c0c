"""Tests of the documentation: code blocks, the API reference and the generated site."""
