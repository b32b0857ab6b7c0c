"""Ordering keys survive a coordinator failover to a standby that lagged."""

from mesh_storage import schema
from tests.citus.cluster import Cluster, message, sql
from tests.support.helpers import opened


def drain(storage, receiver):
    received = []
    while deliveries := storage.messages.claim(receiver):
        received += [delivery.message.id for delivery in deliveries]
        storage.messages.ack(deliveries)
    return received


def test_key_keeps_its_order_with_each_kind_of_send(own_servers):
    with Cluster(own_servers.url, {}).created() as cluster:
        cluster.deploy()
        url = cluster.url(username=cluster.service)
        for setting, value in (("citus_direct", True), ("auto_batch", False), ("pool_size", 2)):
            standby = own_servers.coordinator.create_standby()
            with opened(url) as storage:
                storage.messages.send_many(message("others") for _ in range(300))
                storage.messages.send(message(setting, "download"), key="firmware")
            own_servers.coordinator.fail_over(standby)
            with opened(url, **{setting: value}) as storage:
                storage.messages.send(message(setting, "install"), key="firmware")
                assert drain(storage, setting) == ["download", "install"]


def test_repair_frees_stuck_keys_in_send_order(cluster, storage):
    for receiver in ("stranded", "doomed", "sound"):
        for name in "abc":
            storage.messages.send(message(receiver, name), key="k")
    sql(cluster.url(), "UPDATE mesh_deliveries SET seq = -seq WHERE state = 'waiting' AND receiver <> 'sound'")
    assert drain(storage, "stranded") == ["a"]
    storage.messages.send(message("stranded", "d"), key="k")
    for table in ("mesh_deliveries", "mesh_delivery_lanes"):  # The owner has no tenant.
        sql(cluster.url(), f"ALTER TABLE {table} ADD tenant text NOT NULL DEFAULT 'red'")
        sql(cluster.url(), f"ALTER TABLE {table} ALTER tenant DROP DEFAULT")
    repaired = schema.repair(cluster.url(username=cluster.migrator))
    assert repaired == ("ordering key 'k' of 'doomed'", "ordering key 'k' of 'stranded'")
    assert ["".join(drain(storage, name)) for name in ("stranded", "doomed", "sound")] == ["bcd", "abc", "abc"]
