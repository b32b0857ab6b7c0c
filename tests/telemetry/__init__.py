"""Tests of OpenTelemetry spans and metrics."""
