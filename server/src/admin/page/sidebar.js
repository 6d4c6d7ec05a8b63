// Beside the SQL editor: the tables and their columns, the history, and how to connect other tools.

const MAX_LISTED_TABLES = 500;
const MAX_HISTORY = 100;
const MAX_HISTORY_CHARS = 20000;
/** A statement that may hold a token, a key, a signed URL or a URL with a password stays out of the history. */
const SECRET = /fct_[\w-]{8}|eyJ[\w-]{8,}\.|(?:secret|password|token|credential|signature|(?<![a-z])sig(?![a-z])|(?:access|account|api|private)_?key)\w*(?:['"]?\s*=>?\s*|['"]?\s+)'|[?&][\w-]*(?:signature|sig|token)=|\/\/[^\s/:]*:[^\s/]*@/i;

const quoted = (...names) => names.map((name) => `"${name.replaceAll('"', '""')}"`).join(".");

/** A button that types `text` into the editor: at the cursor, or in place of everything. A name after a name gets a comma. */
function inserter(content, text, replacesAll = false) {
  const button = make("button", content, { type: "button", title: text, class: "entry" });
  button.addEventListener("click", () => {
    const editor = byId("statement");
    editor.focus();
    if (replacesAll) editor.select();
    const typed = editor.value[editor.selectionStart - 1] === '"' ? `, ${text}` : text;
    // Only this command keeps the editor's undo history.
    if (!document.execCommand("insertText", false, typed)) editor.setRangeText(typed, editor.selectionStart, editor.selectionEnd, "end");
  });
  return button;
}

/** A branch of the tree. It calls `children` whenever it is opened, and shows a failure in their place. */
function branch(label, children, isOpen = false) {
  const content = make("div", make("p", "Loading …", { class: "quiet" }));
  const details = make("details", [make("summary", label), content]);
  details.addEventListener("toggle", async () => {
    if (details.open) content.replaceChildren(...await children().catch((error) => [notice(error.message, "failing")]));
  });
  details.open = isOpen;
  return details;
}

function tableBranch({ name, sql }) {
  return branch(name, async () => {
    // Unlike information_schema.columns, this says why a table cannot be read.
    const { columns } = await query(`SELECT * FROM ${sql} LIMIT 0`);
    const actions = make("p", [inserter("Insert name", sql), inserter("Select rows", `SELECT * FROM ${sql} LIMIT 100`, true)], { class: "actions" });
    return [actions, ...columns.map((column) => inserter([make("span", column.name), make("small", column.type)], quoted(column.name)))];
  });
}

let listedTables;

async function loadTables() {
  try {
    const { rows, warnings = [] } = await query(`SELECT table_catalog, table_schema, table_name FROM information_schema.tables
      ORDER BY table_schema IN ('information_schema', 'pg_catalog', 'system'), table_catalog <> 'flightcache', 1, 2, 3`);
    update(byId("tables-notices"), warnings.map(({ message }) => notice(message)));
    const tables = rows.map(({ table_catalog: catalog, table_schema: schema, table_name: name }) => {
      const path = catalog === "flightcache" ? [schema] : [catalog, schema];
      return { schema: path.join("."), name, sql: path.join() === "public" ? quoted(name) : quoted(...path, name) };
    });
    // Open branches stay open while the list is the same.
    if (JSON.stringify(tables) === JSON.stringify(listedTables)) return;
    listedTables = tables;
    showTables();
  } catch (error) {
    update(byId("tables-notices"), [notice(error.message, "failing")]);
  }
}

function showTables() {
  const filter = byId("table-filter").value.trim().toLowerCase();
  const matches = (listedTables ?? []).filter(({ schema, name }) => `${schema}.${name}`.toLowerCase().includes(filter));
  const schemas = new Map();
  for (const table of matches) (schemas.get(table.schema) ?? schemas.set(table.schema, []).get(table.schema)).push(table);
  const branches = [...schemas].map(([schema, tables]) => {
    const more = tables.length - MAX_LISTED_TABLES;
    const rest = more > 0 ? [make("p", `Use the filter to find the other ${count(more)}.`, { class: "quiet" })] : [];
    const isOpen = matches.length <= MAX_LISTED_TABLES && (filter !== "" || !["information_schema", "pg_catalog", "system"].includes(schema));
    return branch([schema, make("small", count(tables.length))], async () => [...tables.slice(0, MAX_LISTED_TABLES).map(tableBranch), ...rest], isOpen);
  });
  byId("tables").replaceChildren(...(branches.length ? branches : [make("p", "No table matches.", { class: "quiet" })]));
}

/** Updates and shows the history. If users log in, the history lasts only until the tab closes, so that the next user cannot see it. */
async function changeHistory(change) {
  // The figures say whether users log in, and so which storage has the history.
  await firstFigures;
  let requests = [];
  try {
    const storage = latest?.needs_token === false ? localStorage : sessionStorage;
    const stored = (JSON.parse(storage.getItem("flightcache-history")) ?? []).map((entry) => entry.statement ? entry : { statement: entry });
    requests = change(stored).slice(0, MAX_HISTORY);
    storage.setItem("flightcache-history", JSON.stringify(requests));
  } catch {
    // A browser may refuse storage. Statements still run then.
  }
  const entries = requests.map(({ statement, dialect }) => {
    const button = inserter(make("code", statement), statement, true);
    if (dialect) button.addEventListener("click", () => ((byId("dialect").value = dialect), keepDialect()));
    return button;
  });
  byId("history").replaceChildren(...(entries.length ? entries : [make("p", "No statements yet.", { class: "quiet" })]));
}

const mayStore = (statement) => statement.length <= MAX_HISTORY_CHARS && !SECRET.test(statement);

function remember(request) {
  if (mayStore(request.statement)) changeHistory((requests) => [request, ...requests.filter(({ statement }) => statement !== request.statement)]);
  else byId("sql-notices").append(notice("The history omits this statement, as it is very long or may hold a secret."));
}

/** Keeps the editor's text across a reload of this tab. */
function keepDraft() {
  const editor = byId("statement");
  editor.value = sessionStorage.getItem("flightcache-draft") ?? editor.value;
  addEventListener("pagehide", () => sessionStorage.setItem("flightcache-draft", SECRET.test(editor.value) ? "" : editor.value));
}

function showConnections({ ports, has_tls, needs_token }) {
  if (!ports) return;
  const split = (address) => /^(?:.*\/\/)?(.*?)(?::(\d+))?\/?$/.exec(address).slice(1);
  const advertised = ports.advertise ? split(ports.advertise) : [];
  // If a port listens on the admin port's address or on all addresses, this page's host name reaches it too.
  const reach = (address, advertisedPort) => {
    const [host, port] = split(address);
    const isBeside = ["0.0.0.0", "[::]", split(ports.admin)[0]].includes(host);
    return `${advertised[0] ?? (isBeside ? location.hostname : host)}:${advertisedPort ?? port}`;
  };
  const flight = reach(ports.flight, advertised[1]);
  const postgres = ports.postgres && `postgresql://${reach(ports.postgres)}/flightcache${has_tls ? "?sslmode=verify-full" : ""}`;
  const login = needs_token ? ',\n  db_kwargs={"username": "me", "password": token}' : "";
  const hint = (text) => make("p", text, { class: "quiet" });
  const recipe = (title, code) => [make("h3", title), make("pre", code)];
  update(byId("connect"), [
    hint(needs_token ? "Log in with any name, and your token as the password." : "This server needs no password."),
    ...(has_tls ? [hint("It uses TLS, so the client must trust its certificate. For psql, set PGSSLROOTCERT.")] : []),
    ...(postgres
      ? [...recipe("psql", `psql "${postgres}"`), ...recipe("JDBC, with PostgreSQL's driver", `jdbc:${postgres}`)]
      : [make("h3", "psql"), hint("The PostgreSQL port is off. Start the server with --postgres 127.0.0.1:5432.")]),
    ...recipe("JDBC, with Flight SQL's driver", `jdbc:arrow-flight-sql://${flight}/?useEncryption=${has_tls}`),
    ...recipe("Python", `from adbc_driver_flightsql import dbapi\ndb = dbapi.connect(\n  "grpc${has_tls ? "+tls" : ""}://${flight}"${login})`),
    hint("It needs: pip install adbc-driver-flightsql pyarrow"),
  ]);
}

byId("table-filter").addEventListener("input", showTables);
byId("history-panel").addEventListener("toggle", () => changeHistory((requests) => requests));
byId("clear-history").addEventListener("click", () => changeHistory(() => []));
// This comes last, because it throws if the browser refuses storage.
keepDraft();
