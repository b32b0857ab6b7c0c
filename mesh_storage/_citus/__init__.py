"""Where a Citus cluster stores each row, and SQL that involves only the workers that it must."""
