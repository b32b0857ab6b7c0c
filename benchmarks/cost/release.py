"""Write the client CPU of common calls, relative to a Session and to the previous release, into docs/performance.md."""

from __future__ import annotations

from benchmarks.cost import cpu
from benchmarks.cost.targets import CPU_LIMITS, SESSION
from benchmarks.harness import markdown
from benchmarks.harness.releases import extract_release
from tools.archives import PREVIOUS_COMMIT, PREVIOUS_VERSION, ROOT

PAGE = ROOT / "docs/performance.md"
LABELS = {
    ("get", "unit of work"): "`get` of a node",
    ("page of 100", "unit of work"): "A page of 100 nodes",
    ("add", "unit of work"): "`add` of a node",
    ("get and update", "unit of work"): "`get` and `update`",
    ("add_many of 1,000", "unit of work"): "`add_many` of 1,000 nodes",
    ("get", "direct"): "Direct `get`",
    ("page of 100", "direct"): "Direct page",
    ("add", "direct"): "Direct `add`",
    ("put", "direct"): "Direct `put`",
    ("heartbeat", "direct"): "Direct heartbeat",
    ("send, claim and ack", "direct"): "Direct `send`, `claim` and `ack`",
}


def main() -> None:
    """Time the sync API, and print and record the table."""
    with_session = [call for call in LABELS if call in CPU_LIMITS and CPU_LIMITS[call].baseline == SESSION]
    with extract_release(PREVIOUS_COMMIT) as release, cpu.use_one_core():
        sessions = cpu.measure("sync", with_session, release)
        releases = cpu.measure("sync", LABELS, release, baseline=PREVIOUS_VERSION)
    ratios = {call: f"{ours / theirs:.2f}" for call, (ours, theirs) in sessions.items()}
    rows = [
        [LABELS[call], f"{ours:,.0f}", ratios.get(call, "n/a"), f"{ours / theirs:.2f}"]
        for call, (ours, theirs) in releases.items()
    ]
    table = markdown.table(["Call", "CPU, µs", "Relative to a Session", f"Relative to {PREVIOUS_VERSION}"], rows)
    print(table)
    PAGE.write_text(markdown.replace_table(PAGE.read_text("utf-8"), "release", table), "utf-8")


if __name__ == "__main__":
    main()
