"""Run the commands that push.py sends. This device needs only websockets 15 or later.

Put your own work in `execute`, and move blocking calls to `asyncio.to_thread`, so that the heartbeats continue. It runs
at most once for each id, and the first 5,000 characters of its return value become the result. If the device restarts
in the middle, the command is still done, but with the result "the device restarted". The operator then decides whether
to send a new one.
"""

import asyncio
import json
import os
import random
import sqlite3

from websockets import WebSocketException, connect

EXTEND_S = 20
SILENCE_S = 75

journal = sqlite3.connect("commands.db", isolation_level=None)
journal.execute("CREATE TABLE IF NOT EXISTS commands (id PRIMARY KEY, result, started DEFAULT CURRENT_TIMESTAMP)")
executing = asyncio.Lock()


async def execute(command):
    print("received", command, flush=True)
    return "up again"


async def execute_once(command_id, command):
    async with executing:  # a repetition waits here while its original is running
        journal.execute("DELETE FROM commands WHERE started < datetime('now', '-30 days')")
        if known := journal.execute("SELECT result FROM commands WHERE id = ?", [command_id]).fetchone():
            return known[0]
        journal.execute("INSERT INTO commands (id, result) VALUES (?, 'the device restarted')", [command_id])
        try:
            result = str(await execute(command))
        except Exception as error:
            result = f"failed: {error}"
        result = result[:5000].encode(errors="replace").decode()  # must fit in a frame
        journal.execute("UPDATE commands SET result = ? WHERE id = ?", [result, command_id])
        return result


async def report_result(socket, command_id, execution):
    await asyncio.wait([execution], timeout=EXTEND_S)
    while not execution.done():
        await socket.send(json.dumps({"type": "extend", "id": command_id}))
        await asyncio.wait([execution], timeout=EXTEND_S)
    await socket.send(json.dumps({"type": "result", "id": command_id, "result": execution.result()}))


async def send_heartbeats(socket):
    while True:
        await socket.send(json.dumps({"type": "heartbeat", "state": {"load": 0.3}}))
        await asyncio.sleep(random.uniform(25, 35))


async def main():
    url = f"{os.environ['SERVICE']}/devices/{os.environ['DEVICE']}/socket"
    headers = {"Authorization": f"Bearer {os.environ['TOKEN']}"}
    pause = 1
    async with asyncio.TaskGroup() as executions:  # a command keeps running while the device reconnects
        while True:
            try:
                connecting = connect(url, additional_headers=headers, ping_interval=None, max_size=None)
                async with connecting as socket, asyncio.TaskGroup() as tasks:
                    tasks.create_task(send_heartbeats(socket))
                    while True:
                        frame = json.loads(await asyncio.wait_for(socket.recv(), SILENCE_S))
                        if frame["type"] == "stored":
                            pause = 1
                        elif frame["type"] == "command":
                            execution = executions.create_task(execute_once(frame["id"], frame["command"]))
                            tasks.create_task(report_result(socket, frame["id"], execution))
            except* (OSError, WebSocketException) as errors:
                print("reconnecting:", errors.exceptions[0], flush=True)
            pause = min(2 * pause, 16)
            await asyncio.sleep(random.uniform(0, pause))


if __name__ == "__main__":
    asyncio.run(main())
