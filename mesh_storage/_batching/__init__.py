"""The statements that combine several direct calls. The queues that collect the calls are in `aio/_direct/`."""
