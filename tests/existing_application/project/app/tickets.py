"""Code that is not idempotent. The variable HABIT selects how it ends its transactions."""

import os

from app.models import Ticket


def commit_twice(session, subject):
    ticket = Ticket(subject=subject, status="new")
    session.add(ticket)
    session.commit()
    session.add(Ticket(subject=subject, status="draft"))
    session.flush()
    session.rollback()
    ticket.status = "open"
    session.commit()


def leave_commit_to_caller(session, subject):
    session.add(Ticket(subject=subject, status="open"))


def begin_own_transaction(session, subject):
    with session.begin():
        session.add(Ticket(subject=subject, status="open"))


HABITS = {habit.__name__: habit for habit in (commit_twice, leave_commit_to_caller, begin_own_transaction)}


def open_ticket(session, subject):
    HABITS[os.environ.get("HABIT", "commit_twice")](session, subject)


async def open_ticket_async(session, subject):
    await session.run_sync(open_ticket, subject)
