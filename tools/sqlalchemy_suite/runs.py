"""The two runs, and the files of SQLAlchemy's source distribution that each of them covers."""

from dataclasses import dataclass
from pathlib import Path

from tools.sqlalchemy_suite.errors import SuiteError


@dataclass(frozen=True)
class Run:
    """One way to run a selection of SQLAlchemy's tests."""

    name: str
    modules: tuple[tuple[str, str], ...]
    """Pairs of a folder under test/ and the names of its modules, without their prefix `test_`."""
    commits: bool
    """Whether each `flush()` that a test calls also commits."""

    def list_files(self, source: Path) -> list[str]:
        """Return the paths of the test files, relative to the source distribution."""
        files = []
        for folder, names in self.modules:
            for name in names.split():
                pattern = f"test/{folder}/test_{name}.py"
                paths = sorted(source.glob(pattern))
                if not paths:
                    raise SuiteError(f"{source} has no {pattern}; update tools/sqlalchemy_suite/runs.py")
                files += [path.relative_to(source).as_posix() for path in paths]
        return files


AS_WRITTEN = Run(
    "as_written",
    modules=(
        ("orm", "unitofwork unitofworkv2 versioning cascade naturalpks relationships manytomany onetoone cycles"),
        ("orm", "defaults composites merge expire transaction session events association collection"),
        ("orm", "backref_mutations hasparent dynamic selectable scoping lockmode pickled validators generative"),
        ("orm", "lazy_relations deferred load_on_fks assorted_eager sync relationship_criteria dataclasses"),
        ("orm", "ac_relationships mapper deprecations query"),
        ("ext", "mutable associationproxy orderinglist hybrid indexable automap baked extendedattr"),
        ("orm/dml", "*"),
        ("orm/inheritance", "*"),
        ("orm/declarative", "basic inheritance mixin dc_transforms reflection"),
        ("ext/declarative", "inheritance reflection"),
    ),
    commits=False,
)
COMMIT_AFTER_FLUSH = Run(
    "commit_after_flush",
    modules=(
        ("orm", "unitofwork unitofworkv2 cascade naturalpks cycles relationships manytomany onetoone association"),
        ("orm", "assorted_eager merge dynamic versioning composites collection defaults"),
        ("ext", "orderinglist associationproxy"),
        ("orm/inheritance", "basic concrete single relationship assorted_poly manytomany"),
    ),
    commits=True,
)
"""The rest of a test works on objects from before a commit, which exercises the refreshes and the conflict checks."""
RUNS = {run.name: run for run in (AS_WRITTEN, COMMIT_AFTER_FLUSH)}


def name_output(folder: Path, file: str, suffix: str) -> Path:
    """Return the path in `folder` for an output that belongs to a test file."""
    stem = file.removeprefix("test/").removesuffix(".py").replace("/", "-")
    return folder / f"{stem}.{suffix}"
