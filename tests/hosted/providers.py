"""Local imitations of hosted PostgreSQL services: their URLs, roles, TLS, poolers and connection limits.

Each has its own server, whose customer has an administrator role but no superuser. Host names are never resolved,
because every URL has `hostaddr=127.0.0.1`.
"""

import asyncio
import secrets
import shutil
import subprocess
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import quote, urlencode

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from tests.hosted.gateway import RefusedError, Route, gateway
from tests.support.pgbouncer import pgbouncer
from tests.support.postgres_servers import PASSWORD, PostgresServer, new_server, unused_port
from tests.support.tcp_proxy import relayed

OPERATOR = "provider_operator"
MAX_CONNECTIONS = 25
SERVER_OPTIONS = ("-c", "listen_addresses=127.0.0.1", "-c", "ssl=on", "-c", f"max_connections={MAX_CONNECTIONS}")


class Provider:
    """A server that requires TLS, with a pooler in transaction mode."""

    host: str
    admin: str
    """The customer's administrator role."""
    admin_group: str
    service = "mesh_service"
    parameters = ""
    """The query parameters that the provider adds to its URLs."""
    has_tokens = False
    """Whether passwords are long tokens that expire, and that clients send in plain text over TLS."""
    has_pooler = True
    database_setup = ""
    """The SQL that the provider runs in a new database."""

    def __init__(self, programs: Path, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self.passfile = directory / "passfile"
        self.passwords: dict[str, str] = {}
        self._programs = programs
        self._stack = stack
        self._poolers: dict[tuple[str, str], str] = {}
        self.server = stack.enter_context(new_server(programs, *SERVER_OPTIONS, port=unused_port()))
        self._start(self.server)
        self.operate(
            "ALTER ROLE postgres RENAME TO provider_bootstrap",
            f"CREATE ROLE {self.admin_group} IN ROLE pg_monitor",
            f'CREATE ROLE "{self.admin}" LOGIN CREATEROLE CREATEDB REPLICATION IN ROLE {self.admin_group}',
        )
        self.change_password(self.admin)
        self.port = self.pooler_port = self.server.port
        self.open_endpoints()

    def _start(self, server: PostgresServer) -> None:
        server.create()
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test"
        names = f"subjectAltName=DNS:*.{self.host.partition('.')[2]}"
        command = [*request.split(), "-addext", names, "-keyout", "server.key", "-out", "server.crt"]
        subprocess.run(command, cwd=server.data, check=True, capture_output=True)
        shutil.chown(server.data / "server.key", server.data.owner())
        method = "password" if self.has_tokens else "scram-sha-256"
        # The pooler and the Cloud SQL proxy use the socket, and have already authenticated their client.
        (server.data / "pg_hba.conf").write_text(
            f"local all {OPERATOR},provider_bootstrap scram-sha-256\nlocal replication all trust\n"
            f"local all all trust\nhostssl all all 127.0.0.1/32 {method}\n"
        )
        server.start()
        with psycopg.connect(**server.connect) as connection:
            statement = psycopg.sql.SQL(f"CREATE ROLE {OPERATOR} SUPERUSER LOGIN PASSWORD {{}}").format(PASSWORD)
            connection.execute(statement)

    def open_endpoints(self) -> None:
        self.pooler_port = self.open_gateway(self.route_to_pooler)

    def open_gateway(self, route: Route) -> int:
        return self._stack.enter_context(gateway(self.server.port, self.server.data, route))

    async def route_to_pooler(self, parameters: dict[str, str]) -> str:
        return self.find_pooler(parameters["user"], "transaction")

    def find_pooler(self, role: str, mode: str) -> str:
        """Return the socket of a role's PgBouncer, which starts on first use."""
        if (role, mode) not in self._poolers:
            target = make_conninfo(host=self.server.connect["host"], port=self.server.port, user=role, dbname="any")
            sessions = 3 if mode == "transaction" else 15
            url = self._stack.enter_context(pgbouncer(target, sessions=sessions, more=f"pool_mode = {mode}"))
            self._poolers[role, mode] = "{host}/.s.PGSQL.{port}".format(**conninfo_to_dict(url))
        return self._poolers[role, mode]

    def operate(self, *statements: str, database: str = "postgres") -> None:
        """Run statements as the provider's own superuser."""
        login = self.server.connect | {"user": OPERATOR, "dbname": database}
        with psycopg.connect(**login, autocommit=True) as connection:
            for statement in statements:
                connection.execute(statement.encode())

    def create_database(self, name: str) -> None:
        self.operate(f'CREATE DATABASE {name} OWNER "{self.admin}"')
        self.operate(self.database_setup, database=name)

    def change_password(self, role: str) -> None:
        """Make the role's password invalid, and write the new one to the passfile."""
        token = f"{self.host}:5432/?Action=connect&Signature=%2F{secrets.token_hex(400)}"
        self.passwords[role] = token if self.has_tokens else secrets.token_hex(8)
        self.operate(f"ALTER ROLE \"{role}\" PASSWORD '{self.passwords[role]}'")
        escaped = {name: password.replace(":", r"\:") for name, password in self.passwords.items()}
        self.passfile.touch(mode=0o600)
        self.passfile.write_text("".join(f"*:*:*:{name}:{password}\n" for name, password in escaped.items()))

    def login_name(self, role: str) -> str:
        return role

    def url(self, role: str, database: str, *, pooled: bool = False) -> str:
        """Return a role's URL, which has no password if the provider uses tokens."""
        login = quote(self.login_name(role), "") + ("" if self.has_tokens else f":{self.passwords[role]}")
        query = urlencode(
            {"hostaddr": "127.0.0.1", "gssencmode": "disable", "sslrootcert": self.server.data / "server.crt"}
        )
        port = self.pooler_port if pooled else self.port
        return f"postgresql://{login}@{self.host}:{port}/{database}?{self.parameters}&{query}"


class Rds(Provider):
    """RDS or Aurora with IAM tokens, `rds.force_ssl` and RDS Proxy."""

    host = "mesh.cluster-abc.eu-west-1.rds.amazonaws.com"
    admin = "postgres"
    admin_group = "rds_superuser"
    parameters = "sslmode=verify-full"
    has_tokens = True

    async def route_to_pooler(self, parameters: dict[str, str]) -> str:
        if "options" in parameters:
            raise RefusedError("0A000", "RDS Proxy currently doesn't support command-line options.")
        return await super().route_to_pooler(parameters)

    @contextmanager
    def reader_endpoint(self) -> Generator[str]:
        """Yield the URL of a new read replica."""
        with new_server(self._programs, *SERVER_OPTIONS, port=unused_port()) as replica:
            replica.copy(self.server, "reader")
            replica.start()
            yield f"postgresql://reader.{self.host.partition('.')[2]}:{replica.port}?hostaddr=127.0.0.1"


class CloudSql(Provider):
    """The Auth Proxy's socket directory, with automatic IAM authentication and therefore no passwords."""

    host = "unused.invalid"
    admin = "admin@example.com"
    admin_group = "cloudsqlsuperuser"
    service = "mesh-service@project.iam"
    has_pooler = False

    def open_endpoints(self) -> None:
        self.sockets = self.directory / "cloudsql" / "project:region:instance"
        self.sockets.mkdir(parents=True)
        target = make_conninfo(host=self.server.connect["host"], port=self.server.port, dbname="any")
        relay = self._stack.enter_context(relayed(target, self.sockets))
        self.port = conninfo_to_dict(relay.url)["port"]

    def url(self, role: str, database: str, *, pooled: bool = False) -> str:  # noqa: ARG002
        return f"postgresql://{quote(role, '')}@/{database}?host={self.sockets}&port={self.port}"


class Azure(Provider):
    """Flexible Server with Entra tokens, the built-in PgBouncer, and a `public` schema that its own role owns."""

    host = "mesh.postgres.database.azure.com"
    admin = "pgadmin"
    admin_group = "azure_pg_admin"
    service = "mesh-service@example.com"
    parameters = "sslmode=verify-full"
    has_tokens = True
    database_setup = "ALTER SCHEMA public OWNER TO azure_pg_admin"


class Neon(Provider):
    """A proxy that needs the endpoint's name and wakes the server, and the default privileges of the Data API."""

    host = "ep-calm-sea-123456.eu-central-1.aws.neon.tech"
    admin = "neondb_owner"
    admin_group = "neon_superuser"
    parameters = "sslmode=require&channel_binding=require&options=endpoint%3Dep-calm-sea-123456"
    database_setup = """
        GRANT USAGE ON SCHEMA public TO authenticated;
        ALTER DEFAULT PRIVILEGES FOR ROLE neondb_owner IN SCHEMA public
            GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO authenticated
    """
    _awake_at: float | None = 0

    def open_endpoints(self) -> None:
        self.operate("CREATE ROLE anonymous; CREATE ROLE authenticated")
        self.port = self.open_gateway(self.route_to_server)
        super().open_endpoints()

    def suspend(self) -> None:
        """End all sessions, and make the next connection wait 2 s."""
        sessions = "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        self.operate(f"SELECT pg_terminate_backend(pid, 5000) {sessions}")
        self._awake_at = None

    async def route_to_server(self, parameters: dict[str, str]) -> None:
        options = parameters.pop("options", "").split(" ")
        if "endpoint=ep-calm-sea-123456" not in options:
            raise RefusedError("XX000", "The endpoint ID is not specified.")
        options.remove("endpoint=ep-calm-sea-123456")
        if others := " ".join(options).strip():
            parameters["options"] = others
        if self._awake_at is None:
            self._awake_at = time.monotonic() + 2
        await asyncio.sleep(self._awake_at - time.monotonic())

    async def route_to_pooler(self, parameters: dict[str, str]) -> str:
        await self.route_to_server(parameters)
        return await super().route_to_pooler(parameters)


class Supabase(Provider):
    """Supavisor in session and transaction mode, which ignores `options`, and the Data API's default privileges."""

    host = "aws-0-eu-west-1.pooler.supabase.com"
    admin = "postgres"
    admin_group = "supabase_privileged_role"
    parameters = "sslmode=verify-full"
    database_setup = ";".join(
        f"ALTER DEFAULT PRIVILEGES FOR ROLE postgres IN SCHEMA public GRANT ALL ON {kind} "
        "TO postgres, anon, authenticated, service_role"
        for kind in ("TABLES", "SEQUENCES", "FUNCTIONS")
    )

    def open_endpoints(self) -> None:
        self.operate(
            "CREATE ROLE authenticator LOGIN NOINHERIT",
            *(f"CREATE ROLE {role} ROLE authenticator, postgres" for role in ("anon", "authenticated", "service_role")),
        )
        self.port = self.open_gateway(lambda parameters: self._route(parameters, "session"))
        self.pooler_port = self.open_gateway(lambda parameters: self._route(parameters, "transaction"))

    def login_name(self, role: str) -> str:
        return f"{role}.projectref"

    async def _route(self, parameters: dict[str, str], mode: str) -> str:
        parameters["user"], _, project = parameters["user"].rpartition(".")
        if project != "projectref":
            raise RefusedError("XX000", "Tenant or user not found")
        parameters.pop("options", None)
        return self.find_pooler(parameters["user"], mode)


PROVIDERS = (Rds, CloudSql, Azure, Neon, Supabase)
