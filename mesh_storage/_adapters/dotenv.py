"""Parse one line of a `.env` file."""

from io import StringIO

from dotenv import dotenv_values


def parse_line(line: str) -> tuple[str | None, str | None]:
    """Return the name and the unexpanded value. The name is None if the line is invalid."""
    try:
        from dotenv.parser import parse_stream

        return next((binding.key, binding.value) for binding in parse_stream(StringIO(line)))
    except (ImportError, AttributeError):  # The public function also logs an invalid line, with a wrong line number.
        return next(iter(dotenv_values(stream=StringIO(line), interpolate=False).items()), (None, None))
