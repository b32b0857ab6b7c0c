"""Tests of rolling upgrades, which run the previous release on the current schema."""
