"""The monotonic clock used for all waits, lease times and ages in this process.

The clock cannot be set or frozen. Test tools that freeze time replace the functions of `time` in every module that
references them, but they do not find a function that is wrapped in a `partial`.
"""

from mesh_storage._util import platforms

now = platforms.monotonic_clock
"""Returns the current monotonic time in seconds."""
