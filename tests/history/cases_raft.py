"""Cases for the Raft log. The default group and the named groups have separate tables."""

from tests.history.background import ITEMS
from tests.history.case import Case


def make_entries(rows, term, after):
    return [(term, after + 1 + offset, {}) for offset in range(rows.count)]


def list_cases(group, table):
    def select(repo):
        return repo.group(group) if group else repo

    def case(name, call, work=1, **options):
        title = f"consensus_log.{name}{' in a group' if group else ''}"
        return Case(title, lambda repo, rows, *_: call(select(repo), rows), work, **options)

    def commit(uow, rows):
        select(uow.consensus_log).advance_commit(rows.size)

    def replace_tail(log, rows):
        kept = rows.size - rows.count
        log.append_entries(2, kept, 1, make_entries(rows, 2, kept))

    return [
        case("find", lambda log, rows: log.find(rows.first)),
        case("get", lambda log, rows: log.get(rows.first)),
        case("term", lambda log, rows: log.term(rows.first)),
        case("range", lambda log, rows: log.range(rows.first, rows.numbers[-1]), ITEMS),
        case("range of bytes", lambda log, rows: log.range(rows.first, rows.size, max_bytes=2 * ITEMS), ITEMS),
        case("first_index", lambda log, _: log.first_index()),
        case("last_index", lambda log, _: log.last_index()),
        case("last_term", lambda log, _: log.last_term()),
        case("hard_state", lambda log, _: log.hard_state()),
        case("snapshot", lambda log, _: log.snapshot()),
        case("count", lambda log, _: log.count(), linear=(table,)),
        case("verify", lambda log, _: log.verify(), linear=(table,)),
        case("vote", lambda log, _: log.vote(2, "a")),
        case("advance_commit", lambda log, rows: log.advance_commit(rows.first)),
        case("compact", lambda log, rows: log.compact(rows.count), ITEMS, setup=commit),
        case("install_snapshot", lambda log, rows: log.install_snapshot(rows.count, 1, b"x"), ITEMS),
        case("delete_range", lambda log, rows: log.delete_range(rows.size - rows.count + 1, rows.size), ITEMS),
        case("append", lambda log, rows: log.append(1, rows.size + 1, {})),
        case("append again", lambda log, rows: log.append(1, rows.first, {})),
        case("append_many again", lambda log, rows: log.append_many(make_entries(rows, 1, rows.first)), ITEMS),
        case("append_many", lambda log, rows: log.append_many(make_entries(rows, 1, rows.size)), ITEMS),
        case(
            "append_entries",
            lambda log, rows: log.append_entries(1, rows.size, 1, make_entries(rows, 1, rows.size), rows.size),
            ITEMS,
        ),
        case("append_entries in place of others", replace_tail, 2 * ITEMS),
    ]


CASES = [
    *list_cases("", "mesh_consensus_log"),
    *list_cases("long", "mesh_consensus_entries"),
    Case("consensus_log.groups", lambda log, _: log.groups(), linear=("mesh_consensus_groups",)),
    Case(
        "consensus_log.group new",
        lambda log, rows: log.group("new").append_entries(1, 0, 0, make_entries(rows, 1, 0)),
        ITEMS,
    ),
]
