"""Generate the listeners of a program in write_programs.py. They record what they see, and some change the flush."""

import random
import re
from contextlib import ExitStack, contextmanager
from functools import partial

import sqlalchemy as sa
from sqlalchemy import orm

from tests.support.helpers import listening

MAPPER_EVENTS = ["before_insert", "after_insert", "before_update", "after_update", "before_delete", "after_delete"]
FLUSH_EVENTS = ["before_flush", "after_flush", "after_flush_postexec"]
ACTIONS = ["nothing", "nothing", "query", "query", "assign", "assign", "assign SQL", "edit another", "raise"]
UNREPEATABLE = {"created", "updated", "version", "row_version", "mesh_labels"}
NOTE = sa.text("SELECT note(:event, :detail)")


class ListenerError(Exception):
    pass


class Listeners:
    """The listeners of one run. They draw no numbers from the program's generator."""

    def __init__(self, seed, program):
        self.chance = random.Random(f"listeners {seed}")
        self.program = program
        self.heard = []
        self.unordered = []
        """The events that SQLAlchemy emits for the members of a set."""

    def take_events(self):
        events = [*self.heard, *sorted(self.unordered, key=repr)]
        self.heard = []
        self.unordered = []
        return sorted(events, key=repr) if self.program.world.has_tree else events

    @contextmanager
    def registered(self):
        with ExitStack() as stack:
            for event, listener, target, options in self.choose():
                stack.enter_context(listening(event, listener, target, **options))
            yield

    def choose(self):
        chance = self.chance
        if chance.random() < 0.15:
            yield "before_cursor_execute", add_comment, sa.Engine, {"retval": True}
        elif chance.random() < 0.2:
            yield "before_cursor_execute", trace, sa.Engine, {}
        if chance.random() < 0.1:
            yield "do_orm_execute", lambda _: None, orm.Session, {}
        if chance.random() < 0.5:
            return
        for shape in self.program.world.shapes:
            for event in chance.sample(MAPPER_EVENTS, chance.choice([0, 1, 2, 6])):
                yield event, partial(self.on_row, event, self.choose_action(shape)), shape.model, {}
            if chance.random() < 0.2:
                yield "refresh_flush", self.on_refresh, shape.model, {}
        for event in FLUSH_EVENTS:
            if chance.random() < 0.25:
                yield event, partial(self.on_flush, event, chance.random() < 0.5), orm.Session, {}
        for event in ("pending_to_persistent", "persistent_to_deleted"):
            if chance.random() < 0.1:
                yield event, partial(self.on_transition, event), orm.Session, {}

    def choose_action(self, shape):
        action = self.chance.choice(ACTIONS)
        # The order of a tree's objects varies, and the library's models have no generated table to note it in.
        return "nothing" if self.program.world.has_tree or shape.key in ("mesh", "node") else action

    def describe(self, entity, *, is_written=False):
        """Return an object's state and the history of its columns, without loading any."""
        state = sa.inspect(entity)
        shape = self.program.shapes[type(entity)]
        # After a failed write, and after an UPDATE that nobody has watched, other attributes may be loaded.
        names = {*state.mapper.column_attrs.keys()} - UNREPEATABLE - (set() if is_written else shape.filled_early)
        if self.program.maybe_expired:
            names &= {*shape.keys} if state.pending else set()
        columns = {name: (describe_history(state, name), name in state.expired_attributes) for name in sorted(names)}
        return type(entity).__name__, state.identity, state.pending, state.deleted, columns

    def on_row(self, event, action, mapper, connection, entity):
        assert mapper is sa.inspect(type(entity))
        session = orm.object_session(entity)
        sizes = len(session.new), len(session.deleted)
        self.heard.append((event, self.describe(entity, is_written=event == "after_update"), sizes))
        if action == "query":
            connection.execute(NOTE, {"event": event, "detail": type(entity).__name__})
        elif self.program.maybe_expired or "delete" in event:
            return
        elif action == "assign":
            entity.n = 2
        elif action == "assign SQL" and event.startswith("before") and self.program.steps_begun % 2:
            entity.n = sa.func.abs(-8)
        elif action == "edit another":
            for other in self.program.objects[:3]:
                if sa.inspect(other).persistent and other in session:
                    other.n = 1
        elif action == "raise" and self.program.steps_begun % 7 == 0:
            raise ListenerError

    def on_refresh(self, entity, context, names):
        assert context.session is orm.object_session(entity)
        self.heard.append(("refresh_flush", type(entity).__name__, sorted({*names})))

    def on_flush(self, event, edits, session, context, *_):
        groups = (session.new, session.dirty, session.deleted)
        seen = [sorted((self.describe(entity) for entity in group), key=repr) for group in groups]
        # SQLAlchemy also lists related objects that it does not write.
        written = sorted(is_deleted for is_deleted, is_listed in context.states.values() if not is_listed)
        self.heard.append((event, seen, written, context.attributes.setdefault("first", event)))
        if edits and event == "before_flush":
            for entity in session.new:
                shape = self.program.shapes[type(entity)]
                if shape.key != "mesh":
                    setattr(entity, shape.number, 6)

    def on_transition(self, event, _session, entity):
        self.unordered.append((event, self.describe(entity)))


def describe_history(state, name):
    return re.sub(r" at 0x\w+", "", repr(state.attrs[name].history))


def add_comment(_connection, _cursor, statement, parameters, *_):
    return f"{statement} /* comment */", parameters


def trace(*_):
    """Stand for a tracer, which the library recognizes by its module."""


trace.__module__ = "sentry_sdk.integrations.sqlalchemy"
