"""Code that commits twice and rolls back, and that is not idempotent."""

from app.models import Ticket


def open_ticket(session, subject):
    ticket = Ticket(subject=subject, status="new")
    session.add(ticket)
    session.commit()
    session.add(Ticket(subject=subject, status="draft"))
    session.flush()
    session.rollback()
    ticket.status = "open"
    session.commit()


async def open_ticket_async(session, subject):
    await session.run_sync(open_ticket, subject)
