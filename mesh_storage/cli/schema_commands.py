"""`mesh-storage schema`, `upgrade`, `downgrade`, `roles`, `repair` and `distribute`."""

import argparse
from dataclasses import asdict

from mesh_storage import schema
from mesh_storage._postgres.blocking import engine
from mesh_storage._postgres.connect.client_timeouts import response_timeout
from mesh_storage._postgres.connect.target import Server
from mesh_storage.cli.output import Answer, Exit, show
from mesh_storage.schema import deploy, distribution, downgrading, repairing, roles, table_lookup
from mesh_storage.schema.sql_helpers import translated
from mesh_storage.settings import Settings


def _locate_tables(server: Server, settings: Settings) -> table_lookup.Location:
    """Read the schema's revision. Unlike a health check, this waits for a server that is waking up."""
    with translated(), engine.connect(server.connect) as connection:
        connection.response_timeout = response_timeout(settings, server)
        return table_lookup.locate(connection)


def show_revision(options: argparse.Namespace, server: Server) -> Answer:
    location = _locate_tables(server, options.settings)
    known = schema.revisions()
    current = location.revision
    head = schema.head()
    pending = known[known.index(current) + 1 :] if current in known else known if current is None else ()
    fields = {"current": current, "head": head, "pending": list(pending)}
    text = f"current {current or 'none'}, head {head}, pending {', '.join(pending) or 'none'}"
    return Exit.OK if schema.fits(current, location.oldest_release) else Exit.SCHEMA_MISMATCH, fields, text


def upgrade(options: argparse.Namespace, server: Server) -> Answer:
    before = _locate_tables(server, options.settings).revision
    deploy.upgrade_server(server)
    newer = before if before not in schema.revisions() else None
    return _revision_result(before, newer or schema.head())


def downgrade(options: argparse.Namespace, server: Server) -> Answer:
    before = downgrading.downgrade_server(options.revision, server, discard=options.discard)
    return _revision_result(before, options.revision)


def _revision_result(before: str | None, current: str) -> Answer:
    change = "unchanged" if before == current else f"previously {before}" if before else "newly created"
    return Exit.OK, {"before": before, "current": current}, f"the schema is at revision {current} ({change})"


def grant_roles(options: argparse.Namespace, server: Server) -> Answer:
    named = (options.service, options.reader, options.maintainer)
    statements = roles.grants_on(server, *named, options.table, apply=options.apply)
    names = " and ".join(dict.fromkeys(name for name in named if name is not None))
    text = f"granted to {names}" if options.apply else "".join(f"{statement};\n" for statement in statements).rstrip()
    return Exit.OK, {"applied": options.apply, "statements": list(statements)}, text


def repair(_options: argparse.Namespace, server: Server) -> Answer:
    broken = repairing.repair_server(server)
    summary = f"repaired: {', '.join(broken)}" if broken else "nothing was missing or disabled"
    text = f"{summary}; sequences were advanced past all used values, and watchers and caches will reload"
    return Exit.OK, {"broken": list(broken)}, text


def distribute(options: argparse.Namespace, server: Server) -> Answer:
    planned = distribution.distribute_server(server, apply=False)
    fields = {"applied": not options.dry_run, **asdict(planned)}
    statements = tuple(map(distribution.summarize, planned.statements))
    parts = {"changes": planned.changes, "lacking": planned.lacking, "statements": statements}
    text = "\n".join(f"{name}:\n" + "".join(f"  {line}\n" for line in part) for name, part in parts.items() if part)
    text = text.rstrip() or "nothing is left to do"
    if options.dry_run:
        return Exit.CONFIGURATION if planned.lacking else Exit.OK, fields, text
    if not options.json:
        show(text)
    distribution.distribute_server(server, apply=True)
    return Exit.OK, fields, f"distributed: {', '.join(distribution.COLUMNS)}"
