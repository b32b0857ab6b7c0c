"""The error for a boolean argument of another type."""

from mesh_storage.errors import InvalidInputError


def flag_error(field: str, value: object) -> InvalidInputError:
    """Return the error to raise if `value` is not a bool."""
    return InvalidInputError(f"{field} must be True or False, not {type(value).__name__}", field=field)
