"""Tests that the code blocks in the documentation run, and that the documentation matches the code."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from io import StringIO
from itertools import zip_longest
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
import pytest

from mesh_storage import MeshStorage, models
from mesh_storage.models.aggregates import AGGREGATES
from mesh_storage.models.inspection import table_of
from tests.docs.conftest import DEVICES, DOCS, ROOT, run

DOCUMENTS = [ROOT / "README.md", *sorted(DOCS.glob("*.md")), DOCS / "reference/log-events.md"]
SOURCES = sorted((ROOT / "mesh_storage").rglob("*.py"))
MODELS = {name: getattr(models, name) for name in models.__all__ if hasattr(getattr(models, name), "__table__")}
STATUS = re.compile(r"""["'`](STATUS_[A-Z_]+)["'`]""")
FENCE = re.compile(r"^```(\w+)([^\n]*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
MEASURES = re.compile(r"python -m benchmarks ")
"""Matches the documented commands that tests/benchmarks/test_benchmarks.py runs."""
USES_EACH = re.compile(r"^sh each\.sh ", re.MULTILINE)
"""Matches the documented commands that tests/examples/test_scale_out.py runs."""
VARYING = {
    "<id>": re.compile(r"(?<![0-9A-Z])[0-9A-HJKMNP-TV-Z]{26}\b"),
    "<time>": re.compile(r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:\d\d)?"),
    "<duration>": re.compile(r"\b\d+(\.\d+)? (ms|s|min)\b"),
    "<database>": re.compile(r"(?<=mesh-storage: using the ).*"),
    "  ": re.compile(r" {2,}"),  # The width of a table's column depends on the values above.
}
"""The parts of an example's output that differ between runs, by their replacement."""


class Block(NamedTuple):
    """A fenced code block in the documentation.

    Options after the language control how the block runs. `no-run` skips the block. `checkout` runs it in the project
    directory, which has the Alembic configuration, instead of an empty directory. `continued` runs a Python block in
    the same program as the previous Python block of its page. `recipe` leaves it to test_recipes.py, and `project` to
    test_first_pages.py.

    A `text` block that follows with only blank lines in between is the block's expected `output`. For a subprocess,
    that includes standard error.
    """

    document: str
    line: int
    language: str
    options: list[str]
    text: str
    output: str | None

    def __str__(self) -> str:
        return f"{self.document}:{self.line}"


def parse_blocks(document: str, text: str) -> Iterator[Block]:
    fences = list(FENCE.finditer(text))
    for fence, following in zip_longest(fences, fences[1:]):
        output = None
        if following and following[1] == "text" and text[fence.end() : following.start()].isspace():
            output = following[3]
        line = text.count("\n", 0, fence.start()) + 1
        yield Block(document, line, fence[1], fence[2].split(), fence[3], output)


BLOCKS = [block for document in DOCUMENTS for block in parse_blocks(document.name, document.read_text())]


def mask(output: str) -> str:
    """Replace the ids and times in `output` with placeholders."""
    for placeholder, pattern in VARYING.items():
        output = pattern.sub(placeholder, output)
    return output


def check_output(block: Block, printed: str) -> None:
    if block.output is not None:
        assert mask(printed) == mask(block.output), block


def test_expected_output_is_only_an_adjacent_text_block() -> None:
    code = "```python\nprint(1)\n```\n\n"
    text = "```text\n1\n```\n"
    assert next(parse_blocks("page.md", code + text)).output == "1\n"
    assert next(parse_blocks("page.md", code + "Prose.\n\n" + text)).output is None
    assert next(parse_blocks("page.md", code + code)).output is None


def test_output_comparison_ignores_only_ids_and_times() -> None:
    block = Block("page.md", 1, "console", [], "", "node_01ARZ3NDEKTSV4RRFFQ69G5FAV  1 s ago   8443\n")
    check_output(block, "node_01MAT0MN0CKE7MAANTH2B9T82S  12 s ago  8443\n")
    with pytest.raises(AssertionError):
        check_output(block, "node_01ARZ3NDEKTSV4RRFFQ69G5FAV  1 s ago   443\n")


WALKTHROUGHS = {
    "asgi-servers.md",
    "citus.md",
    "existing-application.md",
    "guide.md",
    "long-polling.md",
    "tenants.md",
    "websockets.md",
}
"""The pages whose blocks share files or a server. Each has its own test."""
CHANGES_PROCESS = re.compile(r"^class \w+\((Base|Node)\)", re.MULTILINE)
"""Matches the examples that need a subprocess, because their model would stay registered."""
END_OF_BLOCK = "--- end of block ---"
RUNNABLE = [
    block for block in BLOCKS if block.language != "text" and not {"no-run", "recipe", "project"} & {*block.options}
]


def running(language: str) -> list[Block]:
    return [block for block in RUNNABLE if block.language == language and block.document not in WALKTHROUGHS]


def collect_programs() -> list[list[Block]]:
    """Group each Python block with the blocks that continue it."""
    programs: list[list[Block]] = []
    for block in running("python"):
        if "continued" in block.options:
            assert programs[-1][0].document == block.document, block
            programs[-1].append(block)
        else:
            programs.append([block])
    return programs


@pytest.mark.filterwarnings("ignore:Using `httpx` with `starlette.testclient` is deprecated")
@pytest.mark.parametrize("program", collect_programs(), ids=lambda program: str(program[0]))
def test_documented_python_examples_run(
    program: list[Block], mesh_storage: MeshStorage, redis_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("REDIS_URL", redis_url)
    code = ""
    for block in program:
        code += "\n" * (block.line - code.count("\n"))  # Make tracebacks show the document's line numbers.
        code += f"{block.text}print({END_OF_BLOCK!r})\n"
    if "@pytest.fixture" in code and "def test_" in code:
        (tmp_path / "test_example.py").write_text(code)
        status, said = run("python", "-m", "pytest", "--capture=no", cwd=tmp_path)
        assert status == 0, said
    elif CHANGES_PROCESS.search(code):
        status, said = run("python", "-u", "-W", "ignore:Using `httpx` with", "-c", code, cwd=tmp_path)
        assert status == 0, said
    else:
        names: dict[str, Any] = {"storage": mesh_storage, "__name__": "document"}
        with redirect_stdout(StringIO()) as printed:
            exec(compile(code, program[0].document, "exec"), names)  # noqa: S102
            for name, function in names.items():
                if name.startswith("test_"):
                    function(mesh_storage)
        said = printed.getvalue()
    for block, output in zip(program, said.split(f"{END_OF_BLOCK}\n")[:-1], strict=True):
        check_output(block, output)


def save_program(block: Block, directory: Path) -> Path:
    """Save a Python block under the file name in its first line."""
    path = directory / block.text.splitlines()[0].removeprefix("# ")
    path.write_text(block.text)
    return path


ASKING = """
import logging
from fastapi.testclient import TestClient
from web import app, storage

logging.basicConfig(filename="web.log", level="INFO")
ask = TestClient(app).get
print(ask("/nodes?search=3").text)
print(ask("/nodes", params={"after": ask("/nodes?limit=2").json()["next"]}).json()["nodes"])
print(ask("/nodes?after=nonsense").status_code, ask("/nodes?limit=0").status_code)
assert ask("/nodes?limit=0").json() == {"detail": "Unprocessable Content", "field": "limit"}
storage.close()
print(ask("/nodes").status_code)
"""


@pytest.mark.heavy
@pytest.mark.guarantee(name="manual")
def test_guide_examples_print_documented_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MESH_STORAGE_URL", raising=False)
    deploy, *steps, web, backup = [block for block in RUNNABLE if block.document == "guide.md"]
    status, said = run("bash", "-euc", deploy.text, cwd=tmp_path)
    assert status == 0, said
    assert (tmp_path / "data").is_dir()
    with MeshStorage.open(f"embedded:{tmp_path / 'data'}"):  # Keep the server running between the steps.
        for step in [*steps, steps[1]]:  # After a restart, the controller must send nothing again.
            assert run("python", save_program(step, tmp_path), cwd=tmp_path) == (0, step.output)
        status, said = run("bash", "-euc", backup.text, cwd=tmp_path)
        assert status == 0, said
        save_program(web, tmp_path)
        status, said = run("python", "-W", "ignore", "-c", ASKING, cwd=tmp_path)
    found, *others = said.splitlines()
    assert (status, others) == (0, ["['gw-3']", "422 422", "503"])
    assert "limit" in (tmp_path / "web.log").read_text()
    assert f"`{found}`" in (DOCS / "guide.md").read_text()


@pytest.mark.heavy
@pytest.mark.guarantee(name="manual")
@pytest.mark.skipif(not shutil.which("curl"), reason="the example needs curl")
def test_long_polling_service_delivers_command_over_http(tmp_path: Path) -> None:
    _, start, calls = [block for block in RUNNABLE if block.document == "long-polling.md"]
    shutil.copy(DEVICES / "service.py", tmp_path)
    device = (DEVICES / "device.py").read_text()
    environment = {**os.environ, "UVICORN_PORT": "0"}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    command = ["env", *start.text.removeprefix("export ").split()]
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert server.stderr
            log = ""
            while not (address := re.search(r"http://127\.0\.0\.1:\d+", log)):
                line = server.stderr.readline()
                assert line, log
                log += line
            documented = "http://127.0.0.1:8000"
            (tmp_path / "device.py").write_text(device.replace(documented, address[0]))
            script = calls.text.replace(documented, address[0])
            assert run("bash", "-euc", script, cwd=tmp_path, no_proxy="127.0.0.1") == (0, calls.output)
            (tmp_path / "binary").write_bytes(b"\xff")
            post = ["curl", "-sw", " %{http_code}", "--data-binary", "@binary", f"{address[0]}/devices/gw-1/commands"]
            assert run(*post, cwd=tmp_path, no_proxy="127.0.0.1") == (0, '{"detail":"the body must be UTF-8"} 422')
        finally:
            server.terminate()


@pytest.mark.heavy
@pytest.mark.guarantee(name="manual")
@pytest.mark.parametrize(
    "block",
    [block for block in running("console") if not MEASURES.match(block.text) and not USES_EACH.search(block.text)],
    ids=str,
)
def test_documented_shell_commands_succeed(block: Block, mesh_storage_url: str, tmp_path: Path) -> None:
    if "\njq " in block.text and not shutil.which("jq"):
        pytest.skip("the example needs jq")
    status, said = run(
        *("bash", "-euo", "pipefail", "-c", block.text),
        cwd=ROOT if "checkout" in block.options else tmp_path,
        MESH_STORAGE_URL=mesh_storage_url,
        COLUMNS="200",
    )
    assert status == 0, said
    check_output(block, said)


def test_doc_code_blocks_use_only_known_languages_and_options() -> None:
    for block in BLOCKS:
        assert block.language in {"python", "console", "text"}, block
        assert set(block.options) <= {"no-run", "checkout", "continued", "recipe", "project"}, block
    fences = [line for path in DOCUMENTS for line in path.read_text().splitlines() if line.lstrip().startswith("```")]
    assert len(fences) == 2 * len(BLOCKS)


def test_doc_examples_marked_no_run_still_compile() -> None:
    spared = [block for block in BLOCKS if "no-run" in block.options]
    assert len(spared) <= 14
    for block in spared:
        if block.language == "python":
            compile(block.text, str(block), "exec")


def rows(text: str) -> Iterator[list[str]]:
    """Yield the cells of each Markdown table row in `text`."""
    for line in text.splitlines():
        if line.startswith("| `"):
            yield [cell.strip() for cell in line.strip("|").split("|")]


def section(document: str, heading: str) -> str:
    """Return the text of the section under `heading`."""
    _, _, rest = (DOCS / document).read_text().partition(f"# {heading}\n")
    return re.split(r"^#+ ", rest, maxsplit=1, flags=re.MULTILINE)[0]


STALE = {
    "reference/log-events.md": ("`slow_unit_of_work` (WARNING", "`slow_unit_of_work` (INFO"),
    "reference/models.md": ("default `8443`", "default `443`"),
    "reference/nodes.md": ("limit=100", "limit=10"),
    "schema.svg": (">node_name<", ">name<"),
}


@pytest.mark.heavy
def test_reference_tool_detects_and_regenerates_stale_docs(tmp_path: Path) -> None:
    docs = shutil.copytree(DOCS, tmp_path / "docs")
    for document, (current, stale) in STALE.items():
        text = (docs / document).read_text()
        assert current in text
        (docs / document).write_text(text.replace(current, stale))
    status, said = run("python", "tools/reference.py", "--check", "--docs", docs)
    assert status == 1
    assert sorted(said.splitlines()) == [f"{docs / document} is out of date; run make generate" for document in STALE]
    assert run("python", "tools/reference.py", "--docs", docs) == (0, "")
    for document in STALE:
        assert (docs / document).read_text() == (DOCS / document).read_text()


def test_documented_model_limits_match_database_check_constraints(mesh_storage_url: str) -> None:
    assert len(MODELS) == len(AGGREGATES)
    attribute = re.compile(r"^- `(\w+): [^`]*` \((?:column `(\w+)`)?(.*?)\)(?:: |$)", re.MULTILINE)
    common = attribute.findall(section("reference/models.md", "Common attributes"))
    with psycopg.connect(mesh_storage_url) as connection:
        for name, model in MODELS.items():
            text = section("reference/models.md", name)
            common_names = re.findall(r"`(\w+)`", text.partition("(#common-attributes):")[2].partition(".")[0])
            found = [*attribute.findall(text), *(parts for parts in common if parts[0] in common_names)]
            written = {column or key for key, column, facts in found if "; `" in facts}
            table = table_of(model).name
            checks = "SELECT conname FROM pg_constraint WHERE contype = 'c' AND conrelid = to_regclass(%s)"
            assert {(f"{table}_{column}_check",) for column in written} == set(connection.execute(checks, [table]))


def test_documented_default_status_is_stored_by_every_model(mesh_storage: MeshStorage) -> None:
    statuses = rows(section("meshes.md", "Status values"))
    (default,) = [status.strip("`") for status, meaning in statuses if meaning.startswith("the default")]
    mesh = mesh_storage.meshes.add(models.Mesh(name="office"))
    source, target = mesh_storage.nodes.add_many(models.Node(name=name, ip_address="10.0.0.1") for name in "ab")
    route = mesh_storage.routes.add(models.Route(source_node_id=source.id, target_node_id=target.id))
    assert {mesh.status, source.status, route.status} == {default}


def test_documented_status_values_match_library_and_examples() -> None:
    examples = sorted((ROOT / "examples").glob("*.py"))
    found = {status for path in [*SOURCES, *examples] for status in STATUS.findall(path.read_text())}
    assert {cells[0].strip("`") for cells in rows(section("meshes.md", "Status values"))} == found


def test_logging_docs_list_every_event_and_field() -> None:
    events = dict(re.findall(r"^- `(\w+)` \((.*?)\): ", section("reference/log-events.md", "Events"), re.MULTILINE))
    fields = re.findall(r"^- (.*?): ", section("reference/log-events.md", "Fields"), re.MULTILINE)
    written = {event for path in SOURCES for event in re.findall(r"""["']event["']:\s*["'](\w+)""", path.read_text())}
    assert events.keys() == written
    assert set(re.findall(r"`(\w+)`", "".join(fields))) == set(re.findall(r"`(\w+)`", "".join(events.values())))


def test_listener_docs_list_every_engine_and_pool_event():
    from sqlalchemy.events import ConnectionEvents, DialectEvents, PoolEvents

    events = {name for kind in (ConnectionEvents, DialectEvents, PoolEvents) for name in kind.dispatch._event_names}
    assert events <= set(re.findall(r"`(\w+)`", (DOCS / "listeners.md").read_text()))
