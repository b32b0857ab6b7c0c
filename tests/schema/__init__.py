"""Tests of migrations, privileges, triggers, Citus distribution and the adoption of legacy databases."""
