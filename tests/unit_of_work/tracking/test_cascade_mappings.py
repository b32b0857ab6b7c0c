"""The check for moved children works with the key types and joins that a plain Session accepts."""

from itertools import count
from uuid import uuid4

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, mapped_column, relationship

from tests.support.helpers import listening


class Hex(sa.TypeDecorator):
    impl = sa.LargeBinary
    cache_ok = True

    def bind_expression(self, value):
        return sa.func.decode(sa.type_coerce(value, sa.Text), "hex")

    def column_expression(self, column):
        return sa.func.encode(column, "hex", type_=sa.Text)


def define_models(kind=sa.Integer, default=None, condition=None, *, is_composite=False):
    class Base(DeclarativeBase):
        id = mapped_column(kind, primary_key=True, default=default or count(1).__next__)
        zone = mapped_column(sa.Integer, primary_key=is_composite, default=0)
        name = mapped_column(sa.Text)

    width = 2 if is_composite else 1

    class Step(Base):
        __tablename__ = "steps"
        __table_args__ = (sa.ForeignKeyConstraint(["job_id", "zone"][:width], ["jobs.id", "jobs.zone"][:width]),)
        job_id = mapped_column(kind)

    class Job(Base):
        __tablename__ = "jobs"
        steps = relationship(
            Step,
            cascade="all, delete-orphan",
            primaryjoin=condition and f"and_(Job.id == Step.job_id, text('{condition}'))",
        )

    return Job, Step


def create_tables(metadata, url, raw):
    raw.execute("DROP TABLE IF EXISTS steps, jobs")
    engine = sa.create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=sa.NullPool)
    metadata.create_all(engine)


MAPPINGS = {
    "UUID in a text column": {"kind": sa.String(36), "default": uuid4},
    "number in a text column": {"kind": sa.String(36)},
    "encoded in SQL": {"kind": Hex, "default": lambda: uuid4().hex},
    "composite": {"kind": sa.String(36), "default": uuid4, "is_composite": True},
    "composite and encoded": {"kind": Hex, "default": lambda: uuid4().hex, "is_composite": True},
    "text in the join": {"condition": "steps.zone = 0"},
    "unqualified text": {"condition": "zone = 0"},
}


@pytest.mark.parametrize("moves", [False, True], ids=["unmoved", "moved"])
@pytest.mark.parametrize("mapping", MAPPINGS)
def test_deletion_after_a_commit_spares_only_moved_children(storage, url, raw, mapping, moves):
    job_class, step_class = define_models(**MAPPINGS[mapping])
    create_tables(job_class.metadata, url, raw)
    job = job_class(steps=[step_class(name="first"), step_class(name="second")])
    with storage.begin() as uow:
        uow.session.add_all([job, job_class(name="other")])
        uow.commit()
        if moves:
            raw.execute("UPDATE steps SET job_id = (SELECT id FROM jobs WHERE name = 'other') WHERE name = 'second'")
        uow.session.delete(job)
    assert raw.execute("SELECT name FROM jobs").fetchall() == [("other",)]
    assert raw.execute("SELECT name FROM steps").fetchall() == ([("second",)] if moves else [])


@pytest.mark.parametrize("change", ["renamed by SQL", "renamed by an expression", "legacy orphan"])
def test_cascade_follows_the_stored_value_of_a_unique_column(storage, url, raw, change):
    class Base(DeclarativeBase):
        id = mapped_column(sa.Integer, primary_key=True)

    class Step(Base):
        __tablename__ = "steps"
        job_name = mapped_column(sa.ForeignKey("jobs.name", onupdate="CASCADE"))

    class Job(Base):
        __tablename__ = "jobs"
        __mapper_args__ = {"legacy_is_orphan": True}  # noqa: RUF012 - SQLAlchemy's convention
        name = mapped_column(sa.Text, unique=True)
        parent_id = mapped_column(sa.ForeignKey("jobs.id"))
        original_id = mapped_column(sa.ForeignKey("jobs.id"))
        parts = relationship("Job", foreign_keys=parent_id, cascade="all, delete-orphan")
        retries = relationship("Job", foreign_keys=original_id, cascade="all, delete-orphan")
        steps = relationship(Step, cascade="all, delete-orphan")

    create_tables(Base.metadata, url, raw)
    job = Job(name="old", steps=[Step(id=1), Step(id=2)])
    root = Job(name="root", parts=[job])
    with storage.begin() as uow:
        uow.session.add(root)
        uow.commit()
        raw.execute("UPDATE steps SET job_name = 'root' WHERE id = 2")
        if change == "legacy orphan":
            root.parts.clear()
        else:
            uow.session.delete(job)
        if change == "renamed by SQL":
            raw.execute("UPDATE jobs SET name = 'new' WHERE name = 'old'")
        elif change == "renamed by an expression":
            job.name = sa.func.upper(Job.name)
    assert raw.execute("SELECT id FROM steps").fetchall() == [(2,)]


@pytest.mark.parametrize("is_in_key", [False, True])
def test_cascade_over_composite_keys_fetches_few_children_of_other_parents(storage, url, raw, is_in_key):
    class Base(DeclarativeBase):
        pass

    class Step(Base):
        __tablename__ = "steps"
        __table_args__ = (sa.ForeignKeyConstraint(["team", "job"], ["jobs.team", "jobs.id"]),)
        team = mapped_column(sa.Integer, primary_key=is_in_key)
        job = mapped_column(sa.Integer, primary_key=is_in_key)
        host = mapped_column(sa.Integer, primary_key=True)
        minute = mapped_column(sa.Integer, primary_key=True)

    class Job(Base):
        __tablename__ = "jobs"
        team = mapped_column(sa.Integer, primary_key=True)
        id = mapped_column(sa.Integer, primary_key=True)
        steps = relationship(Step, cascade="all, delete-orphan", lazy="selectin")

    def count_rows(_connection, cursor, statement, *_):
        fetched.append(cursor.rowcount if statement.startswith("SELECT") else 0)

    create_tables(Base.metadata, url, raw)
    raw.execute("INSERT INTO jobs SELECT * FROM generate_series(1, 30) team, generate_series(1, 30) id")
    raw.execute("INSERT INTO steps SELECT team, id, team, id FROM jobs")
    fetched = []
    with storage.begin() as uow:
        jobs = uow.session.scalars(sa.select(Job).where(Job.team == Job.id)).all()
        uow.commit()
        moved = 0 if is_in_key else raw.execute("UPDATE steps SET job = 1 WHERE (host, minute) = (30, 30)").rowcount
        for job in jobs:
            uow.session.delete(job)
        with listening("after_cursor_execute", count_rows):
            uow.commit()
    assert sum(fetched) <= 2 * len(jobs)  # A move repeats the check.
    assert raw.execute("SELECT count(*) FROM steps").fetchone() == (30 * 30 - 30 + moved,)
