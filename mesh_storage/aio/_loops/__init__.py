"""The loops behind `consume`, `every`, `watch` and `maintain`."""
