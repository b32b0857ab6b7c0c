"""`make test-versions` notices a dependency that is not installed at its lower bound."""

from tools.test_versions import compare_with_bounds

PROJECT = """
[project]
dependencies = ["SQLAlchemy>=2.0.40,<2.2", "rich>=13.6"]

[project.optional-dependencies]
redis = ["redis>=6", "mesh-storage[async]"]
xlsx = ["openpyxl>=3.1.5"]
dev = ["ruff>=1"]
"""


def test_newer_and_missing_dependencies_are_reported(tmp_path):
    (tmp_path / "pyproject.toml").write_text(PROJECT)
    for name, version in {"sqlalchemy": "2.0.40", "rich": "13.6.0", "redis": "8.1.0"}.items():
        (tmp_path / f"{name}-{version}.dist-info").mkdir()
        (tmp_path / f"{name}-{version}.dist-info/METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    assert [*compare_with_bounds(tmp_path / "pyproject.toml", tmp_path)] == [
        "redis: the bound is 6, but 8.1.0 is installed",
        "openpyxl: the bound is 3.1.5, but no version is installed",
    ]
