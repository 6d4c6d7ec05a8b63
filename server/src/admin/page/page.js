"use strict";
// The admin page of one server. It polls `api/figures` every few seconds, and never interprets text as HTML.
// The server sends this file, overview.js, sql.js and sidebar.js as one script.

const INTERVAL_MS = 5000;
const PATIENCE_MS = 20000;
const TIERS = [["memory", "memory"], ["disk", "local disk"], ["servers", "other servers"], ["store", "object store"]];
const FOLDED_CHARS = 200;

const byId = (id) => document.getElementById(id);

/** Creates an element with attributes, and with text or a list of children. Text is never parsed as HTML. */
function make(name, content = "", attributes = {}) {
  const element = document.createElement(name);
  if (content !== "") element.append(...[content].flat());
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  return element;
}

/** Sends a request to the server, and throws on an error response. Other websites cannot send these headers, which prevents CSRF. */
async function send(path, body, signal, headers = { "x-flightcache-page": "1" }) {
  const options = body === undefined ? {} : { method: "POST", body: JSON.stringify(body) };
  // The page's own address may hold a password, which `fetch` refuses.
  const response = await fetch(new URL(path, location.origin + location.pathname), { ...options, headers, signal });
  if (response.ok) return response;
  throw new Error(await response.json().then(({ error }) => error, () => `The request failed with the status ${response.status}.`));
}

const call = async (...request) => (await send(...request)).json();

const drawn = new WeakMap();

/** Replaces an element's children only if they differ, so that a selection and the focus outlast a refresh. */
function update(place, children) {
  const markup = children.map((child) => child.outerHTML).join("");
  if (drawn.get(place) !== markup) place.replaceChildren(...children);
  drawn.set(place, markup);
}

function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (; count >= 1000 && unit < units.length - 1; unit++) count /= 1024;
  return `${count.toFixed(unit && count < 100 ? 1 : 0)} ${units[unit]}`;
}

function duration(ms) {
  if (ms < 1000) return `${ms.toFixed(ms < 10 ? 1 : 0)} ms`;
  const seconds = ms / 1000;
  if (seconds < 60) return `${seconds.toFixed(1)} s`;
  const minutes = Math.floor(seconds / 60);
  if (minutes < 60) return `${minutes} min ${Math.floor(seconds % 60)} s`;
  const hours = Math.floor(minutes / 60);
  return hours < 48 ? `${hours} h ${minutes % 60} min` : `${Math.floor(hours / 24)} days`;
}

const count = (number) => number.toLocaleString("en");
const counted = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;
/** An amount below one cent keeps two significant digits, so that a small bill can be compared with its savings. */
const dollars = (cost) => cost.toLocaleString("en", { style: "currency", currency: "USD", ...(cost && Math.abs(cost) < 0.01 && { maximumSignificantDigits: 2 }) });
/** Shortens a node's id to the first part of its UUID. A standalone node's id is its address. */
const shortNode = (id) => id.split("-")[0];
const clock = (ms) => new Date(ms).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit" });

/** Replaces the content of `place` with a table, or with the text `none` if there are no rows. Cells are text, numbers or elements. */
function table(place, heads, rows, none) {
  // A refresh would clear the selected text, so it waits until the selection has gone.
  if (place.id !== "answer" && !getSelection().isCollapsed && place.contains(getSelection().anchorNode)) return;
  // The focus stays with the button of the same id, and never moves to another.
  const focused = place.contains(document.activeElement) && document.activeElement.id;
  if (!rows.length) return place.replaceChildren(...(none ? [make("p", none, { class: "quiet" })] : []));
  const isNumber = heads.map((_, at) => rows.every((row) => row[at] === null || typeof row[at] === "number" || row[at]?.number));
  const head = document.createElement("tr");
  heads.forEach((name, at) => head.append(make("th", name, { scope: "col", class: isNumber[at] ? "number" : "" })));
  const body = document.createElement("tbody");
  for (const row of rows) {
    const line = document.createElement("tr");
    row.forEach((value, at) => {
      const cell = make("td", "", { class: isNumber[at] ? "number" : "" });
      if (value instanceof Node) cell.append(value);
      else if (value === null) cell.append(make("span", "NULL", { class: "null" }));
      else if (value?.long !== undefined) (cell.textContent = value.long), cell.classList.add("long");
      else cell.textContent = typeof value === "number" ? count(value) : value?.number ?? value;
      line.append(cell);
    });
    body.append(line);
  }
  const element = document.createElement("table");
  element.append(document.createElement("thead"), body);
  element.tHead.append(head);
  place.replaceChildren(element);
  if (focused) (byId(focused) ?? place).focus({ preventScroll: true });
}

/** The share of the requested bytes that did not come from the store. */
function hitRate(saved, read) {
  return saved !== null && saved + read ? `${((saved / (saved + read)) * 100).toFixed(1)} %` : "–";
}

function showTiles({ tiers, stats, bill, prefetch }) {
  const tiles = [
    ["hit-rate", hitRate(tiers.saved_bytes, stats.store_bytes), "of the bytes came from the cache"],
    ["saved-bytes", bytes(tiers.saved_bytes), "came from the cache"],
    ["store-requests", count(stats.store_requests), `requests to the store, with ${counted(bill.listings, "listing")}`],
    ["store-cost", dollars(bill.cost), "paid to the store"],
    ["saved-requests", count(bill.net_saved_requests), "requests saved, net"],
    ["saved-cost", dollars(bill.net_saved_cost), "saved, net"],
    ...TIERS.filter(([tier]) => tiers[tier]).map(([tier, name]) => [`chunks-${tier}`, count(tiers[tier]), `chunks from ${name}`]),
    ["resident", `${bytes(stats.resident_bytes)} of ${bytes(stats.capacity_bytes)}`, "memory used"],
  ];
  if (stats.result_capacity_bytes) {
    tiles.push(["result-bytes", `${bytes(stats.result_bytes)} of ${bytes(stats.result_capacity_bytes)}`, "memory for results"]);
    tiles.push(["row-groups-reused", count(stats.masks_reused + stats.states_reused), "row groups reused a result"]);
    tiles.push(["answers-reused", count(stats.answers_reused), "whole answers reused"]);
  }
  if (prefetch?.scans || prefetch?.row_groups) {
    tiles.push(["prefetch-scans", count(prefetch.scans), `${prefetch.scans === 1 ? "scan" : "scans"} remembered, with ${counted(prefetch.checks, "check")} for new files`]);
    tiles.push(["prefetch-bytes", bytes(prefetch.store_bytes), "prefetched from the store"]);
    tiles.push(["prefetch-used", `${count(prefetch.used_row_groups)} of ${count(prefetch.row_groups)}`, "prefetched row groups were used"]);
  }
  if (stats.disk_capacity_bytes) tiles.push(["disk", `${bytes(stats.disk_bytes)} of ${bytes(stats.disk_capacity_bytes)}`, "disk used"]);
  if (stats.stale_responses) tiles.push(["stale-responses", count(stats.stale_responses), "stale responses"]);
  byId("tiles").replaceChildren(...tiles.map(([id, value, text]) => {
    const tile = document.createElement("li");
    tile.append(make("strong", value, { id }), make("span", text, { class: "quiet" }));
    return tile;
  }));
}

function showSources(sources) {
  const items = sources.map((source) => {
    const item = document.createElement("li");
    const isFailing = source.state === "failing";
    // A store that is slow has not failed yet.
    const state = source.is_stale && !isFailing ? "stale" : source.state;
    item.append(make("strong", isFailing && source.is_stale ? "failing, stale" : state, { class: state }));
    item.append(make("span", source.url), make("span", `freshness ${source.freshness}`, { class: "quiet" }));
    if (isFailing) item.append(make("p", source.cause ?? "The cause is in the server's log."));
    if (source.is_stale) item.append(make("p", "Responses come from the cache, beyond the freshness bound."));
    return item;
  });
  update(byId("sources"), items.length ? items : [make("li", "There is no source that you may read.", { class: "quiet" })]);
}

/** The label for each error code of a table. Any other code is a warning. */
const FAILURES = { unreadable: "unreadable", missing_tables: "missing tables", ambiguous_name: "ambiguous" };

function showTableProblems(problems) {
  const items = problems.toSorted((a, b) => (b.code in FAILURES) - (a.code in FAILURES)).map(({ code, table, message, at_ms }) => make("li", [
    make("strong", FAILURES[code] ?? code.replaceAll("_", " "), { class: code in FAILURES ? "failing" : "stale" }),
    make("span", table ?? ""), make("span", at_ms ? `last at ${clock(at_ms)}` : "", { class: "quiet" }), make("p", message),
  ]));
  update(byId("table-problems"), items.length ? items : [make("li", "None.", { class: "quiet" })]);
}

/** `nowMs` is the server's time, by which datasets expire. */
function showDatasets(scratch, nowMs) {
  byId("scratch").hidden = !scratch;
  if (!scratch) return;
  const { datasets } = scratch;
  const isCut = datasets.length < scratch.dataset_count;
  const cut = isCut ? ` These are the ${datasets.length} least healthy and largest of ${count(scratch.dataset_count)}; "flightcache ls scratch://" lists all.` : "";
  byId("datasets-summary").textContent = `This node's shards take ${bytes(scratch.stored_bytes)} of ${bytes(scratch.capacity_bytes)}.${cut}`;
  const redundancy = (text) => text.includes("+") ? text : `${text} ${text === "1" ? "copy" : "copies"}`;
  table(byId("datasets"), ["health", "dataset", "owner", "rows", "size", "stored", "redundancy", "expires in"], datasets.map((dataset) => [
    make("strong", dataset.health, { class: dataset.health }), { long: dataset.url }, dataset.owner, dataset.rows,
    { number: bytes(dataset.size_bytes) }, { number: bytes(dataset.stored_bytes) }, redundancy(dataset.redundancy),
    make("span", duration(Math.max(0, dataset.expires_ms - nowMs)), { title: new Date(dataset.expires_ms).toLocaleString() }),
  ]), "None that you may read.");
}

/** Creates a collapsed element that shows the start of a statement. `id` keeps an expanded element open across refreshes. */
function folded(id, text) {
  const characters = [...text];
  if (characters.length <= FOLDED_CHARS) return { long: text };
  const details = make("details", "", { class: "long" });
  details.open = Boolean(byId(id)?.parentElement.open);
  details.append(make("summary", `${characters.slice(0, FOLDED_CHARS / 2).join("")} …`, { id }), make("pre", text));
  return details;
}

const missing = (nodes) => nodes.length ? `Missing, as they did not respond: ${nodes.map(shortNode).join(", ")}.` : "";

function showUsage({ users, table_usage, missing_nodes }) {
  const heads = ["processor", "sent", "from store", "requests", "cost", "saved", "hit rate", "resident"];
  const cells = (totals) => [
    duration(totals.cpu_us / 1000), bytes(totals.sent_bytes), bytes(totals.store_bytes), count(totals.store_requests), dollars(totals.store_cost),
    dollars(totals.net_saved_cost ?? 0), hitRate(totals.saved_bytes, totals.store_bytes), bytes(totals.resident_bytes),
  ].map((number) => ({ number }));
  table(byId("users"), ["user", "statements", "reads", ...heads], users.map(([user, totals]) => [{ long: user }, totals.statements, totals.reads, ...cells(totals)]), "None yet.");
  table(byId("table-usage"), ["table", "reads", ...heads], table_usage.map((used) => [{ long: used.name ?? used.url }, used.reads, ...cells(used)]), "None yet.");
  byId("missing-nodes").textContent = missing(missing_nodes);
}

function showWarmRules(rules) {
  byId("warm").hidden = !rules.length;
  const sizes = ["wanted", "resident", "pinned", "disk", "pending", "unfit"];
  const heads = ["state", "rule", "selects", "every", "behind", "wanted", "in memory", "pinned", "on disk", "to load", "no room", "error"];
  table(byId("warm-rules"), heads, rules.map((rule) => [
    make("strong", rule.state, { class: rule.state }), { long: rule.name },
    { long: `${rule.columns?.join(", ") ?? "*"}${rule.table === rule.name ? "" : ` of ${rule.table}`}${rule.filter ? ` where ${rule.filter}` : ""}` },
    { number: rule.every }, { number: rule.behind_ms === null ? "–" : duration(rule.behind_ms) },
    ...sizes.map((size) => ({ number: bytes(rule[`${size}_bytes`]) })), { long: rule.error ?? "" },
  ]));
}

function cancelButton(statement) {
  const button = make("button", "Cancel", { id: `cancel-${statement.id}`, "aria-label": `Cancel ${statement.sql.slice(0, 60)}` });
  button.addEventListener("click", () => call("api/cancel", { id: statement.id }).then(refresh, complain));
  return button;
}

function showStatements(statements) {
  table(byId("statements"), ["statement", "", "running", "processor", "who", "node"], statements.map((statement) => {
    const button = byId(`cancel-${statement.id}`) ?? cancelButton(statement);
    return [folded(`text-${statement.id}`, statement.sql), button, { number: duration(statement.running_ms) }, { number: duration(statement.cpu_us / 1000) }, statement.user, shortNode(statement.node)];
  }), "None.");
}

async function loadFinished() {
  const choice = byId("finished-choice").value;
  const { requests, missing_nodes } = await call("api/requests", { failed: choice === "failed", slowest: choice === "slowest" }, AbortSignal.timeout(PATIENCE_MS));
  if (choice !== byId("finished-choice").value) return;
  const ms = (us) => ({ number: us ? duration(us / 1000) : "–" });
  // The server omits some counters when they are zero.
  const reused = (stats) => stats.answers_reused ? { number: "answer" } : (stats.masks_reused ?? 0) + (stats.states_reused ?? 0);
  const heads = ["request", "ended", "took", "at", "who", "node", "waiting", "planning", "processor", "rows", "hit", "missed", "reused", "from store"];
  table(byId("finished"), heads, requests.map(({ stats, ...request }) => [
    folded(`finished-${request.id}`, request.text), stats.stale ? `${request.outcome}, stale` : request.outcome, ms(request.elapsed_us),
    make("span", clock(request.began_ms), { title: new Date(request.began_ms).toLocaleString() }), request.user, shortNode(request.node),
    ms(request.waiting_us), ms(request.planning_us), ms(stats.cpu_us), stats.rows, stats.chunks_hit, stats.chunks_missed, reused(stats), { number: bytes(stats.store_bytes) },
  ]), "None.");
  byId("finished-missing").textContent = missing(missing_nodes);
}

function show(figures) {
  const { stats, nodes, hottest } = figures;
  byId("server").textContent = `version ${stats.version}, up ${duration(stats.uptime_s * 1000)}, node ${shortNode(figures.node)}`;
  showVerdicts(figures);
  showNoTables(figures.tables);
  showConnections(figures);
  showTiles(figures);
  showHits(figures.history);
  showSizing(figures.sizing);
  showSources(figures.sources);
  showTableProblems(figures.problems);
  showDatasets(stats.scratch, figures.history.at(-1).at_ms);
  showWarmRules(figures.warm);
  showStatements(figures.statements);
  showUsage(figures);
  table(byId("hot-objects"), ["uses", "bytes", "table"],
    hottest.objects.map((object) => [object.uses, { number: bytes(object.bytes) }, { long: object.url }]), "Nothing is in memory.");
  table(byId("hot-columns"), ["uses", "bytes", "column", "table"],
    hottest.columns.map((column) => [column.uses, { number: bytes(column.bytes) }, column.column, { long: column.url }]), "Nothing is in memory.");
  const trouble = (node) => node.set_aside ? "set aside" : figures.missing_nodes.includes(node.id) && "no response";
  const state = (node) => trouble(node) ? make("strong", trouble(node), { class: "failing" }) : node.state;
  table(byId("nodes"), ["node", "location", "state", "slots", "share", "left to move"],
    nodes.map((node) => [node.id, (node.uri ?? "here") + (node.zone ? ` in ${node.zone}` : ""), state(node), node.slots, { number: `${(node.share * 100).toFixed(1)} %` },
      { number: bytes(node.left_to_move) }]));
}

function complain(error) {
  byId("problem").textContent = error ? `${error.message}` : "";
  byId("problem").hidden = !error;
}

/** The last figures that the server sent. */
let latest;

async function refresh() {
  try {
    latest = await call("api/figures", undefined, AbortSignal.timeout(PATIENCE_MS));
  } catch (error) {
    const isSilent = error instanceof TypeError || error.name === "TimeoutError";
    complain(isSilent ? new Error("The server does not answer. These are its last figures.") : error);
    verdict("wrong", "failing", "Yes", isSilent ? "The server does not answer." : error.message);
    return;
  }
  complain();
  show(latest);
  if (location.hash === "#activity") await loadFinished().catch(complain);
}

/** Shows the view that the page's URL selects. */
function showView() {
  if (location.hash === "#failures") {
    byId("finished-choice").value = "failed";
    history.replaceState(null, "", "#activity");
  }
  if (location.hash === "#activity") refresh();
  const links = [...document.querySelectorAll("nav a")];
  const current = links.find((link) => link.hash === location.hash) ?? links[0];
  for (const link of links) link.setAttribute("aria-current", link === current ? "page" : "false");
  for (const view of document.querySelectorAll("main")) view.hidden = `#${view.dataset.view}` !== current.hash;
  if (current.hash !== "#sql") return;
  loadTables();
  byId("statement").focus();
}

addEventListener("DOMContentLoaded", showView);
addEventListener("hashchange", showView);
byId("finished-choice").addEventListener("change", () => loadFinished().catch(complain));
document.addEventListener("visibilitychange", () => { if (!document.hidden) refresh(); });
setInterval(() => { if (!document.hidden) refresh(); }, INTERVAL_MS);
const firstFigures = refresh();
