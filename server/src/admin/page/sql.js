// The SQL view: it runs one statement at a time, and shows or saves its rows.

const MAX_ERROR_BYTES = 1 << 20;
const FORMATS = { csv: "text/csv", json: "application/json" };
/** A download runs its statement again, so only one that starts as a query may be downloaded. Comments may come first, unless they nest. */
const QUERY = /^(?:[\s(]|--[^\n]*\n|\/\*(?:(?!\/\*|\*\/)[^])*\*\/)*(?:select|with|from|values|table|show|describe|desc|explain)\b/i;

/** Sends a statement as any HTTP client would, so that the response has all rows. */
const sendWhole = (request, format, signal, headers) => send("api/sql", request, signal, { "content-type": FORMATS.json, accept: FORMATS[format], ...headers });
const query = async (statement) => (await sendWhole({ statement }, "json")).json();
const notice = (text, tone = "") => make("p", text, { class: `notice ${tone}` });

/** Aborts the request in flight. That closes its connection, which makes the server cancel the statement. */
let running;
/** The query whose rows are shown, with its dialect. */
let shownQuery;

function showButtons() {
  const hadFocus = document.activeElement;
  byId("run").disabled = Boolean(running);
  byId("stop").disabled = !running;
  for (const format in FORMATS) byId(`download-${format}`).disabled = Boolean(running) || !shownQuery;
  if (hadFocus.disabled) byId(running ? "stop" : "statement").focus();
}

/** Does `work`, which takes a signal and returns the status to show, unless other work is in flight. */
async function perform(doing, work) {
  if (running) return;
  running = new AbortController();
  const status = byId("sql-status");
  const started = performance.now();
  const elapsed = () => duration(performance.now() - started);
  const timer = setInterval(() => (status.textContent = `${doing} for ${elapsed()} …`), 1000);
  status.textContent = `${doing} …`;
  try {
    const working = work(running.signal);
    showButtons();
    status.textContent = await working;
  } catch (error) {
    status.textContent = `${running.signal.aborted ? "Cancelled" : "Failed"} after ${elapsed()}`;
    const message = error instanceof TypeError ? "The connection to the server broke before the result was complete." : error.message;
    if (!running.signal.aborted) byId("sql-notices").append(notice(message, "failing"));
  }
  clearInterval(timer);
  running = undefined;
  showButtons();
}

function showOrigins(stats) {
  const fromStore = Math.max(0, stats.chunks_missed - stats.chunks_from_disk - stats.chunks_pulled);
  const chunks = { memory: stats.chunks_hit, disk: stats.chunks_from_disk, servers: stats.chunks_pulled, store: fromStore };
  const reused = (stats.masks_reused ?? 0) + (stats.states_reused ?? 0);
  const read = stats.store_requests ? `${bytes(stats.store_bytes)} from the store in ${counted(stats.store_requests, "request")}` : "no request to the store";
  const origins = [
    ...TIERS.map(([tier, name]) => chunks[tier] && [make("i", "", { class: tier }), `${name}: ${counted(chunks[tier], "chunk")}`]),
    stats.answers_reused && [make("i", "", { class: "reused" }), "the whole result was reused"],
    reused && [make("i", "", { class: "reused" }), `reused results: ${counted(reused, "row group")}`],
    read,
  ];
  byId("origins").replaceChildren(...origins.filter(Boolean).map((origin) => make("li", origin)));
}

async function run(statement, signal) {
  shownQuery = undefined;
  for (const id of ["answer", "origins", "sql-notices"]) byId(id).replaceChildren();
  const request = { statement, dialect: byId("dialect").value };
  remember(request);
  const answer = await call("api/sql", request, signal);
  const { columns, rows } = answer;
  // Values arrive as text, so no digit is lost to a JavaScript number.
  const cell = (value, at) => value === null ? null : columns[at].is_number ? { number: value } : make("div", value, { class: value.includes("\n") ? "lines" : "" });
  table(byId("answer"), columns.map((column) => column.heading ?? column.name), rows.map((row) => row.map(cell)), columns.length ? "No rows." : "");
  if (!answer.is_concealed) showOrigins(answer.stats);
  const notices = answer.warnings.map(({ message }) => message);
  if (answer.is_cut) notices.push(`Only the first ${counted(rows.length, "row is", "rows are")} shown. There are more, and a download has them all.`);
  if (answer.has_cut_values) notices.push("Long values are cut, and end in “…”. A download has them whole.");
  byId("sql-notices").append(...notices.map((text) => notice(text)));
  if (QUERY.test(statement)) shownQuery = request;
  else loadTables();
  return `${columns.length ? `${answer.is_cut ? "First " : ""}${counted(rows.length, "row")}` : "Done"} in ${duration(answer.elapsed_ms)}`;
}

/** Saves a file only once it is complete. */
async function download(format, signal) {
  for (const old of document.querySelectorAll("#guarded, #sql-notices .failing")) old.remove();
  const response = await sendWhole(shownQuery, format, signal, { "flightcache-count-guarded": "true" });
  const body = await response.blob().catch(() => {
    throw new Error("No file was saved: the connection to the server broke.");
  });
  // The body's last line is not part of the file. It has a late error, or the number of cells that the guard against formulas changed.
  const guarded = (await body.slice(-MAX_ERROR_BYTES).text()).split("\n").at(-1);
  if (/\D/.test(guarded)) throw new Error(`No file was saved. ${JSON.parse(guarded)}`);
  const file = body.slice(0, body.size - guarded.length, body.type);
  if (guarded) {
    const text = `The saved file has an apostrophe (') added to ${counted(Number(guarded), "cell")}, whose text a spreadsheet would run as a formula. A JSON download has the text unchanged.`;
    byId("sql-notices").append(Object.assign(notice(text), { id: "guarded" }));
  }
  const link = make("a", "", { href: URL.createObjectURL(file), download: `result.${format}` });
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60000);
  const warning = response.headers.get("flightcache-warning");
  return `Saved ${link.download}, ${bytes(file.size)}${warning ? `, with a warning: ${warning}` : ""}`;
}

byId("editor").addEventListener("submit", (event) => {
  event.preventDefault();
  const { value, selectionStart, selectionEnd } = byId("statement");
  const statement = value.slice(selectionStart, selectionEnd).trim() || value.trim();
  if (statement) perform("Running", (signal) => run(statement, signal));
});
// The URL holds the dialect, so that links and reloads keep it. An unknown dialect leaves the selection empty, which the server rejects.
byId("dialect").value = new URLSearchParams(location.search).get("dialect") ?? "flightcache";
const keepDialect = () => history.replaceState(null, "", `?dialect=${byId("dialect").value}#sql`);
byId("dialect").addEventListener("change", keepDialect);
byId("stop").addEventListener("click", () => running?.abort());
for (const format in FORMATS) byId(`download-${format}`).addEventListener("click", () => perform("Downloading", (signal) => download(format, signal)));
document.addEventListener("keydown", (event) => {
  // In the filter, and in an input method, Escape has another meaning.
  if (location.hash !== "#sql" || event.isComposing) return;
  if (event.key === "Escape" && event.target !== byId("table-filter")) running?.abort();
  if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey)) return;
  event.preventDefault();
  byId("editor").requestSubmit();
});
