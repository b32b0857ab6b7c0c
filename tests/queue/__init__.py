"""Tests of messages, deliveries and consumers."""
