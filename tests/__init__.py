"""Tests of mesh_storage, grouped by feature."""

import pytest

# conftest.py imports these modules, so they must be registered before it loads.
pytest.register_assert_rewrite("mesh_storage.testing", "tests.support.both_apis", "tests.support.helpers")
