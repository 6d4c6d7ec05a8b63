"""A lake of two tenants' orders, servers that grant views of it, and users who ask by every door."""

import contextlib
import json
import random
import signal
import subprocess
import urllib.error
import urllib.request

import psycopg
import pyarrow as pa
import pyarrow.flight as flight
import pyarrow.parquet as pq
from access import digest_of, section
from conftest import BIN, Server, free_ports
from doors import rows_of, until
from guarded import descriptor

USERS = ("admin", "steward", "acme", "globex", "etl", "loader", "guest")
VISIBLE_ROWS = 600
VIEWS = {
    "mine": "SELECT id, day, status, code, amount FROM orders WHERE 'token:' || tenant = current_user",
    "by_role": "SELECT id, status, code, amount, CASE WHEN has_role('steward') THEN card END AS card FROM orders WHERE has_role(tenant)",
    "parsed": "SELECT * FROM (SELECT id, tenant, code::INT AS n FROM orders WHERE md5(tenant) = md5('acme')) AS s LEFT JOIN (VALUES (1)) AS one(k) ON n = k",
    "joined": "SELECT id, status, code, amount FROM orders WHERE tenant IN (SELECT tenant FROM members WHERE login = current_user)",
    "totals": "SELECT code, max(amount) AS amount, min(id) AS id FROM orders GROUP BY code, tenant HAVING max(tenant) = 'acme'",
    "masked": "SELECT login, left(secret, 2) AS secret FROM members",
}


def write_lake(directory, seed, hidden_seed):
    """Only `seed` decides what the tenant acme may see. The other rows, columns and the files follow from `hidden_seed`."""
    shown, hidden = random.Random(seed), random.Random(hidden_seed)

    def order(number, tenant, code, rng):
        row = {"id": number, "tenant": tenant, "day": rng.randrange(30), "status": rng.choice(["new", "paid", "sent"]), "code": code}
        return row | {"amount": rng.randrange(1, 1_000), "card": f"card-{hidden.random()}", f"note_{hidden_seed}": "unseen"}

    rows = [order(3 * at, "acme", str(shown.randrange(1, 50)), shown) for at in range(VISIBLE_ROWS)]
    # Each of these makes some expression of the tests fail.
    for at in range(hidden.randrange(300, 3_000)):
        row = order(3 * at + 1, "globex", hidden.choice(["0", f"secret-{hidden_seed}", "("]), hidden)
        rows.append(row | {"amount": hidden.choice([0, 2**62]), "status": hidden.choice(["new", "fraud"])})
    hidden.shuffle(rows)
    (directory / "orders").mkdir(parents=True)
    files = hidden.randrange(2, 6)
    for at in range(files):
        table = pa.Table.from_pylist(rows[at::files]).replace_schema_metadata({"origin": f"secret-{hidden_seed}"})
        pq.write_table(table, directory / f"orders/secret-{hidden_seed}-{at}.parquet", row_group_size=hidden.randrange(100, 400))
    members = {"login": ["token:acme", "token:globex"], "tenant": ["acme", "globex"], "secret": [f"{kept}{hidden.random()}" for kept in ("ab", "cd")]}
    pq.write_table(pa.table(members), directory / "members.parquet")
    return rows


class Failed(Exception):
    """An error, without what the client library adds."""

    def __init__(self, error):
        super().__init__(f"{type(error).__name__}: " + str(error).split(". gRPC client debug context")[0].split(". Client context")[0])


class Trailers(flight.ClientMiddlewareFactory):
    """Keeps the statistics and the warnings of the last response."""

    def start_call(self, _):
        self.stats, self.warnings = None, []
        factory = self

        class Call(flight.ClientMiddleware):
            def received_headers(self, headers):
                factory.stats = headers.get("flightcache-scan-stats", factory.stats)
                factory.warnings += headers.get("flightcache-warning", [])

        return Call()


class User:
    def __init__(self, server, secret):
        self.server, self.secret, self.trailers = server, secret, Trailers()
        self.client = flight.FlightClient(server.uri, middleware=[self.trailers])
        self.options = flight.FlightCallOptions(headers=[(b"authorization", f"Bearer {secret}".encode())])

    @contextlib.contextmanager
    def calling(self):
        try:
            yield self.client
        except (pa.ArrowException, OSError) as error:
            raise Failed(error) from None

    def plan(self, asked):
        """The flight of a statement, or of a scan."""
        with self.calling() as client:
            command = descriptor(asked) if isinstance(asked, str) else flight.FlightDescriptor.for_command(json.dumps(asked))
            return client.get_flight_info(command, self.options)

    def redeem(self, ticket):
        with self.calling() as client:
            return client.do_get(ticket, self.options).read_all()

    def table(self, asked):
        return self.redeem(self.plan(asked).endpoints[0].ticket)

    def rows(self, asked):
        return rows_of(self.table(asked))

    def run(self, *statements):
        for statement in statements:
            self.table(statement)

    def refusal(self, asked):
        try:
            rows = self.rows(asked)
        except Failed as error:
            return str(error)
        raise AssertionError(f"{asked} returned {rows[:5]}")

    def act(self, name, **body):
        with self.calling() as client:
            results = client.do_action(flight.Action(f"flightcache.{name}", json.dumps(body).encode()), self.options)
            return [json.loads(result.body.to_pybytes()) for result in results]

    def postgres(self):
        return psycopg.connect(self.server.postgres, password=self.secret, autocommit=True)

    def http(self, path, body=None, as_page=False):
        headers = {"Authorization": f"Bearer {self.secret}", **({"X-Flightcache-Page": "1"} if as_page or not body else {})}
        request = urllib.request.Request(self.server.admin + path, body and body.encode(), headers)
        try:
            with urllib.request.urlopen(request) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    def command(self, *words):
        token = self.server.directory / "token"
        token.write_text(self.secret)
        done = subprocess.run([BIN / "flightcache", "--server", self.server.uri, "--token-file", token, *words], capture_output=True, text=True)
        return done.returncode, done.stdout, done.stderr


class Team:
    """The servers of one lake. Each user has a token of its name, and a role of its name."""

    def __init__(self, directory, orders, nodes, flags, settings):
        self.directory, self.orders, self.settings = directory, orders, settings
        self.lake = f"file://{directory}/lake/"
        self.roles = {name: {"name": name, "tokens": {name: digest_of(f"fct_{name}")}} for name in USERS}
        self.roles["admin"] |= {"read": [self.lake], "manage": True}
        self.roles["steward"] |= {"read": [self.lake]}
        self.roles["etl"] |= {"read": ["scratch://etl/"], "write": ["scratch://etl/"]}
        self.roles["loader"] |= {"write": ["scratch://raw/"]}
        if "issuer" in settings:
            self.roles["people"] = {"name": "people", "groups": ["people"]}
        self.nodes, self.flags = [], [flags] * nodes
        if nodes > 1:
            (directory / "cluster.secret").write_text("fct_" + "s" * 43)
            self.settings |= {"cluster_secret": directory / "cluster.secret"}
            first = free_ports(nodes)
            seeds = [f"127.0.0.1:{first + at}" for at in range(nodes)]
            shared = ("--cluster", f"tenants-{first}", "--seed", *seeds, "--sql-one-node", "1B")
            shared += () if "--detection-bound" in flags else ("--detection-bound", "1m")
            self.flags = [(*flags, "--gossip", address, *shared) for address in seeds]

    def start(self):
        self.write_config()
        for flags in self.flags:
            with (self.directory / "log").open("a") as log:
                node = Server("--source", self.lake, "--config", self.directory / "server.toml", "--postgres", "127.0.0.1:0", *flags, env={}, log=log)
            node.directory = self.directory
            self.nodes.append(node)

        def is_whole(at):
            listed = json.loads(self.user("admin", at).command("nodes", "--json")[1])
            return [each["state"] == "active" and each["slots_owned"] == each["slots_preferred"] > 0 for each in listed] == [True] * len(self.nodes)

        until(lambda: len(self.nodes) == 1 or all(map(is_whole, range(len(self.nodes)))), "the cluster forms")

    def write_config(self):
        tables = f'[tables]\norders = "{self.lake}orders/"\nmembers = "{self.lake}members.parquet"\n'
        (self.directory / "new.toml").write_text(tables + section(self.roles.values(), **self.settings))
        (self.directory / "new.toml").replace(self.directory / "server.toml")

    def reload(self):
        self.write_config()
        for node in self.nodes:
            node.process.send_signal(signal.SIGHUP)

    def user(self, name, node=0):
        return User(self.nodes[node], f"fct_{name}")

    def grant(self, name, query, roles="acme, globex"):
        self.user("admin").run(f"CREATE VIEW {name} AS {query}", f"ALTER VIEW {name} OWNER TO steward", f"GRANT SELECT ON {name} TO {roles}")


@contextlib.contextmanager
def team(directory, *flags, nodes=1, seed=1, hidden_seed=2, **settings):
    """Servers on which `VIEWS` are granted to both tenants."""
    orders = write_lake(directory / "lake", seed, hidden_seed)
    started = Team(directory, orders, nodes, flags, settings)
    try:
        started.start()
        for name, query in VIEWS.items():
            started.grant(name, query)
        yield started
    finally:
        for node in started.nodes:
            node.process.kill()
            node.process.wait()
