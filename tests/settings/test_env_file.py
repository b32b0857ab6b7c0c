"""Tests that `.env` files from various editors and shells are parsed correctly, or rejected with a line number."""

import re
from pathlib import Path

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from pydantic import SecretStr

from mesh_storage import ConfigurationError, Settings
from tests.settings.test_settings import everything_said

PASSWORD = 'Xy$9z!#"p\\w %24 é'  # noqa: S105 - not a real password
QUOTED = PASSWORD.replace("\\", "\\\\")
CLEAN = f"# the mesh\n\nMESH_STORAGE_URL=postgresql://db/mesh\nMESH_STORAGE_PASSWORD='{QUOTED}'\nOTHER=\"1\n2\"\n"

quick = settings(
    derandomize=True,
    database=None,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)


def secret(value: SecretStr | None) -> str | None:
    return None if value is None else value.get_secret_value()


def read(content: str | bytes) -> Settings:
    Path(".env").write_bytes(content.encode() if isinstance(content, str) else content)
    return Settings()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    "change",
    [
        str,
        str.rstrip,
        lambda text: text.replace("MESH", "export MESH"),
        lambda text: text.replace("MESH_STORAGE", "mesh_storage"),
        lambda text: text.replace("=", " = "),
        lambda text: text.replace("\n", " \t\n"),
        lambda text: text.replace("\n", "\u00a0\n"),
        lambda text: f"MESH_STORAGE_URL=memory:\n{text}",
    ],
)
def test_env_file_parsing_tolerates_encodings_line_endings_and_shell_syntax(
    encoding: str, end: str, change: object
) -> None:
    assert callable(change)
    found = read(change(CLEAN).replace("\n", end).encode(encoding))
    assert (secret(found.url), secret(found.password)) == ("postgresql://db/mesh", PASSWORD)


@pytest.mark.parametrize(
    "line",
    [
        "MESH_STORAGE_URL",
        "export MESH_STORAGE_POOL_SIZE",
        "MESH_STORAGE_PASSWORD='hunter2${AROUND}'",
        "MESH_STORAGE_DATABASE=${EMPTY:-fleet}",
        "MESH_STORAGE_DATABASE=${NOWHERE:-${AROUND}}",
        "MESH_STORAGE_URL: memory:",
        "$env:MESH_STORAGE_URL='memory:'",
        "; MESH_STORAGE_URL=memory:",
        "\u200bMESH_STORAGE_URL=memory:",
        "MESH_STORAGE_URL='memory:",
        "MESH_STORAGE_URL='memory:' x",
        "MESH_STORAGE_PASSWORD=hunter2${NOWHERE}",
        'MESH_STORAGE_PASSWORD="hunter2\\t"',
        "MESH_STORAGE_PASSWORD=hunter2\x1b",
        "export MESH_STORAGE_USER=me MESH_STORAGE_PASSWORD=hunter2",
        "MESH_STORAGE_PASSWORD=hunter2; export MESH_STORAGE_PASSWORD",
        "MESH_STORAGE_URL=embedded:$AROUND/mesh",
        'MESH_STORAGE_URL="embedded:${AROUND:?missing}/mesh"',
        "MESH_STORAGE_PASSWORD=$(cat hunter2)",
        'MESH_STORAGE_PASSWORD="hunter2\\$x"',
    ],
)
def test_env_file_error_gives_line_number_of_unparsable_setting(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AROUND", "/data")
    monkeypatch.setenv("EMPTY", "")
    with pytest.raises(ConfigurationError, match=r"'\.env': line 5 ") as error:
        read(f"# MESH_STORAGE_URL\n\r\nOTHER=$MESH_STORAGE_URL\nMESH_STORAGE_POOL_SIZE=3\n{line}\n")
    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize("closing", ['"', 'LAST="1"'])
def test_setting_inside_an_unclosed_quote_is_rejected(closing: str) -> None:
    with pytest.raises(ConfigurationError, match=r"'\.env': line 2 .*quote"):
        read(f'OTHER="never closed\nMESH_STORAGE_SSLMODE=require\n{closing}\n')


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "latin-1", "utf-32"])
def test_env_file_with_unsupported_encoding_is_rejected(encoding: str) -> None:
    with pytest.raises(ConfigurationError, match=r"'\.env': .*UTF-8") as error:
        read(CLEAN.encode(encoding))
    assert "%24" not in everything_said(error.value)


def test_env_file_expands_variables_like_shell(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AROUND", "db")
    lines = "ROLE=me\nMESH_STORAGE_URL=\"postgresql://${ROLE}@${AROUND}/${NONE:-mesh}\"\nMESH_STORAGE_USER='$ROLE'\n"
    found = read(f'{lines}MESH_STORAGE_PASSWORD="pa$$word"')
    assert (secret(found.url), found.user) == ("postgresql://me@db/mesh", "$ROLE")
    assert secret(found.password) == "pa$$word"  # "$$" is not a variable reference.


def test_directory_named_dotenv_is_ignored() -> None:
    Path(".env").mkdir()
    assert Settings().url is None


TEXTS = st.text(st.characters(exclude_categories=["Cs", "Cc", "Cf", "Zs", "Zl", "Zp"], include_characters=" "))


@quick
@given(TEXTS.map(str.strip).filter(bool))
@example("\\'")
def test_env_file_preserves_single_quoted_password_literally(password: str) -> None:
    escaped = re.sub(r"([\\'])", r"\\\1", password)
    try:
        found = read(f"MESH_STORAGE_PASSWORD='{escaped}'\n")
    except ConfigurationError as error:
        assert re.search("typographic quotes|despite the quotes", str(error))  # noqa: PT017 - most passwords raise nothing
    else:
        assert secret(found.password) == password


@quick
@given(
    st.lists(
        st.sampled_from(
            ["MESH_STORAGE_PASSWORD", "mesh_storage_url", "=", "export ", "'", '"', "#", "\n", "\r", "\\", "$"]
        )
        | st.text(max_size=3)
    ).map("".join)
)
def test_env_file_parsing_raises_only_configuration_error(text: str) -> None:
    try:
        read(text.encode(errors="surrogatepass"))
    except ConfigurationError as error:
        assert "invalid setting '" in str(error)  # noqa: PT017 - some files are valid


def test_env_file_that_cannot_be_opened_is_reported() -> None:
    Path(".env").symlink_to(".env")  # Unlike missing permissions, a loop also stops root.
    with pytest.raises(ConfigurationError, match="cannot read the file"):
        Settings()


@pytest.mark.parametrize(
    ("lines", "database"),
    [
        ("MESH_STORAGE_DATABASE=${FLEET_A:-fleet}", "fleet"),
        ("FLEET_A=a\nFLEET_A=${FLEET_A}b\nMESH_STORAGE_DATABASE=${FLEET_A}c\nFLEET_A=later", "abc"),
    ],
)
def test_references_are_expanded_as_in_a_shell(tmp_path, lines, database):
    (tmp_path / "shell.env").write_text(lines)
    assert Settings(_env_file=tmp_path / "shell.env").database == database


@pytest.mark.parametrize("value", ["'a${b}c'", "a${UNSET_NAME}", "$(whoami)", '"a\\tb"'])
def test_misread_value_is_rejected_only_if_a_setting_refers_to_it(value):
    lines = f"FIRST={value}\nSECOND=${{FIRST}}\nMESH_STORAGE_DATABASE=${{SECOND}}\n"
    Path(".env").write_text(lines)
    with pytest.raises(ConfigurationError, match="line 3 refers to SECOND, which refers to FIRST, which has"):
        Settings()
    Path(".env").write_text(lines.replace("${FIRST}", "mesh"))
    assert Settings().database == "mesh"
