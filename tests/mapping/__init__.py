"""Tests of the generic model repository with application models."""
