"""Tests of leases, fencing and leader election."""
