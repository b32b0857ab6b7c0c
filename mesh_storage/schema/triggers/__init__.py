"""The triggers that assign row versions and write the change log."""
