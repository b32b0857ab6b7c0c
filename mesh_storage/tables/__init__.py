"""Building blocks of every repository: basic SQL per table, input validation, row loading and pagination."""
