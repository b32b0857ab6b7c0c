"""Fetch and answer one command of service.py.

A real device would poll in a loop, because the response is empty after 20 to 30 s without a command. After a 503 or a
lost connection, it would retry with a random delay.

Each confirmation renews the lease for 60 s, so repeat it during a slow command. After the lease has expired, the
service responds with 409, and the device should poll again. The command then arrives with the same id and a new
receipt. The journal lets the device recognize it, even after a reboot, and only report the result. If a command can
fail, record its outcome there too, because this device reports "up again" even for one that raised.
"""

import sqlite3

import httpx

journal = sqlite3.connect("journal.db", isolation_level=None)
journal.execute("CREATE TABLE IF NOT EXISTS started (id PRIMARY KEY)")

with httpx.Client(base_url="http://127.0.0.1:8000/devices/gw-1", timeout=40) as client:
    client.post("/state", json={"load": 0.3}).raise_for_status()
    for receipt, command in client.post("/commands/claim").json().items():
        if client.post(f"/leases/{receipt}").is_error:  # confirms the command
            continue
        if journal.execute("INSERT OR IGNORE INTO started VALUES (?)", [command["id"]]).rowcount:
            print("received", command["command"])  # a real device would reboot here
        client.post(f"/results/{receipt}", content="up again").raise_for_status()
