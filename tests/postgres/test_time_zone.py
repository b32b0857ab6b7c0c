"""The time zone of the database applies to the application's SQL, and changes no result of the library's own SQL."""

from datetime import UTC, date, datetime, timedelta

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from mesh_storage import MeshStorage, Message, Node
from tests.postgres.conftest import Admin, setting
from tests.support.both_apis import Open


class Base(DeclarativeBase):
    pass


class Payment(Base):
    __tablename__ = "payments"

    id: Mapped[int] = mapped_column(primary_key=True)
    paid_at: Mapped[datetime] = mapped_column(
        sa.DateTime(timezone=True), default=sa.text("CAST('2026-03-01 12:00' AS timestamp)")
    )


def prepare(admin: Admin, zone: str) -> None:
    admin.execute("CREATE TABLE IF NOT EXISTS payments (id serial PRIMARY KEY, paid_at timestamptz NOT NULL)")
    admin.execute(f"ALTER DATABASE {admin.info.dbname} SET timezone = '{zone}'".encode())


def test_criteria_defaults_and_results_use_the_zone_of_the_database(
    opens: Open, mesh_storage_url: str, admin: Admin
) -> None:
    prepare(admin, "Asia/Tokyo")
    with opens(mesh_storage_url) as storage:
        payments = storage.repository(Payment)
        payments.add(Payment(paid_at=datetime(2026, 3, 1, 20, tzinfo=UTC)))
        [payment] = payments.list(sa.cast(Payment.paid_at, sa.Date) == date(2026, 3, 2))
        assert payment.paid_at.isoformat() == "2026-03-02T05:00:00+09:00"
        for payment in (payments.add(Payment()), *payments.add_many([Payment(), Payment()])):
            assert payments.get(payment.id).paid_at == datetime(2026, 3, 1, 3, tzinfo=UTC)
        with storage.begin() as uow:
            uow.session.execute(sa.text("SET TIME ZONE 'UTC'"))
        with storage.begin() as uow:
            assert setting(uow, "timezone") == "Asia/Tokyo"


def test_days_in_criteria_are_calendar_days(opens: Open, mesh_storage_url: str, admin: Admin) -> None:
    prepare(admin, "Europe/Berlin")
    before = datetime(2026, 3, 28, 12, tzinfo=UTC)
    with opens(mesh_storage_url) as storage:
        payments = storage.repository(Payment)
        payments.add(Payment(paid_at=before))
        assert payments.count(Payment.paid_at + timedelta(days=1) == before + timedelta(hours=23)) == 1


@pytest.mark.parametrize("days", [91, 182, 273])  # At least one of these crosses a change of the clocks.
def test_days_of_library_durations_have_24_hours(opens: Open, mesh_storage_url: str, admin: Admin, days: int) -> None:
    prepare(admin, "Europe/Berlin")
    duration = timedelta(days=days)
    with opens(mesh_storage_url) as storage:
        entries = [storage.state.put("one", b"", ttl=duration), *storage.state.put_many({"many": b""}, ttl=duration)]
        storage.messages.send(Message(id="1", from_node="a", to_node="later", content=b""), delay=duration)
        storage.messages.send(Message(id="2", from_node="a", to_node="now", content=b""))
        [delivery] = storage.messages.claim("now")
    stored = admin.execute("SELECT available_at FROM mesh_deliveries WHERE receiver = 'later'").fetchall()
    for end in (*(entry.expires_at for entry in entries), stored[0][0]):
        assert abs(end - duration - datetime.now(UTC)) < timedelta(minutes=5)
    assert (entries[0].updated_at.tzinfo, delivery.leased_until.tzinfo) == (UTC, UTC)


@pytest.mark.parametrize("zone", ["Asia/Tokyo", "America/New_York", "<+0330>-3:30"])
def test_extreme_times_read_back_equal_or_clamped(opens: Open, mesh_storage_url: str, admin: Admin, zone: str) -> None:
    prepare(admin, zone)
    first = datetime.min.replace(tzinfo=UTC)
    last = datetime.max.replace(tzinfo=UTC)
    times = [first, first + timedelta(hours=1), datetime(2026, 3, 1, tzinfo=UTC), last - timedelta(hours=1), last]
    with opens(mesh_storage_url) as storage:
        payments = storage.repository(Payment)
        payments.add_many([Payment(paid_at=time) for time in times])
        admin.execute("INSERT INTO payments (paid_at) VALUES ('-infinity'), ('infinity')")
        assert [payment.paid_at for payment in payments.stream(order_by="paid_at", batch_size=1)] == [
            first,
            *times,
            last,
        ]
        node = storage.nodes.add(Node(name="hub", ip_address="10.0.0.1", port=1))
        for time in times:
            admin.execute("UPDATE nodes SET created = %s", [time])
            assert storage.nodes.get(node.id).created == time


def test_page_cursor_continues_in_another_zone(mesh_storage_url: str, admin: Admin) -> None:
    times = [datetime(2026, 3, 1, hour, tzinfo=UTC) for hour in range(3)]
    prepare(admin, "UTC")
    with MeshStorage.open(mesh_storage_url) as storage:
        storage.repository(Payment).add_many([Payment(paid_at=time) for time in times])
        cursor = storage.repository(Payment).page(order_by="paid_at", limit=1).next
    prepare(admin, "Asia/Tokyo")
    with MeshStorage.open(mesh_storage_url) as storage:
        page = storage.repository(Payment).page(order_by="paid_at", after=cursor)
    assert [payment.paid_at for payment in page.items] == times[1:]


def test_bundled_server_uses_utc_in_any_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    with MeshStorage.open("memory:") as storage, storage.begin() as uow:
        assert setting(uow, "timezone") == "UTC"
