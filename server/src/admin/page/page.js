"use strict";
// The page of one server. It shows what `api/figures` says, every few seconds, and never takes text for markup.

const INTERVAL_MS = 5000;
const TIERS = [["memory", "memory"], ["disk", "local disk"], ["servers", "other servers"], ["store", "object store"]];
const BARS = 60;
const SAMPLE_MS = 10000;
const FOLDED_CHARS = 200;

const byId = (id) => document.getElementById(id);

/** An element with text and attributes. Text stays text. */
function make(name, text = "", attributes = {}) {
  const element = document.createElement(name);
  element.textContent = text;
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  return element;
}

/** Calls the server. Other websites cannot send this header. */
async function call(path, body, signal) {
  const options = { headers: { "x-flightcache-page": "1" }, signal };
  if (body !== undefined) Object.assign(options, { method: "POST", body: JSON.stringify(body) });
  const response = await fetch(path, options);
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.error);
  return answer;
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
const dollars = (cost) => cost > 0 && cost < 0.01 ? "< $0.01" : `$${cost.toFixed(2)}`;
/** A node by the first part of its UUID. One that is alone has an address instead. */
const shortNode = (id) => id.split("-")[0];
const clock = (ms) => new Date(ms).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit" });

/** Replaces what a place shows by a table, or by a sentence if there are no rows. Cells are text, numbers or elements. */
function table(place, heads, rows, none) {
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

/** The share of the bytes asked for that did not come from the store. Older nodes report no savings. */
function hitRate(saved, read) {
  return saved !== null && saved + read ? `${((saved / (saved + read)) * 100).toFixed(1)} %` : "–";
}

function showTiles({ tiers, stats, prices }) {
  const cost = (tiers.saved_requests / 1e6) * prices.million_requests + (tiers.saved_bytes / 1e9) * prices.gigabyte;
  const tiles = [
    ["hit-rate", hitRate(tiers.saved_bytes, stats.store_bytes), "of the bytes asked for came from the cache"],
    ["saved-bytes", bytes(tiers.saved_bytes), "not read from the store"],
    ["saved-requests", count(tiers.saved_requests), "requests not sent to the store"],
    ["saved-cost", dollars(cost), "they would have cost"],
    ["store-requests", count(stats.store_requests), "requests to the store"],
    ["resident", `${bytes(stats.resident_bytes)} of ${bytes(stats.capacity_bytes)}`, "memory used"],
  ];
  if (stats.result_capacity_bytes) {
    tiles.push(["result-bytes", `${bytes(stats.result_bytes)} of ${bytes(stats.result_capacity_bytes)}`, "memory for results"]);
    tiles.push(["row-groups-reused", count(stats.masks_reused + stats.states_reused), "row groups reused a result"]);
    tiles.push(["answers-reused", count(stats.answers_reused), "whole answers reused"]);
  }
  if (stats.disk_capacity_bytes) tiles.push(["disk", `${bytes(stats.disk_bytes)} of ${bytes(stats.disk_capacity_bytes)}`, "disk used"]);
  if (stats.stale_responses) tiles.push(["stale-responses", count(stats.stale_responses), "stale responses"]);
  byId("tiles").replaceChildren(...tiles.map(([id, value, text]) => {
    const tile = document.createElement("li");
    tile.append(make("strong", value, { id }), make("span", text, { class: "quiet" }));
    return tile;
  }));
}

function shape(name, attributes) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  return element;
}

/** The top of a scale for this value: a round number whose half is whole. */
function scaleTop(highest) {
  const power = 10 ** Math.floor(Math.log10(Math.max(1, highest)));
  return [1, 2, 4, 6, 8, 10].map((factor) => factor * power).find((top) => top >= Math.max(2, highest));
}

/** Bars of each tier's chunks, from the oldest sample to now. The last bar is still growing. */
function showHits(samples) {
  const [first, last] = [samples[0], samples.at(-1)];
  // The last sample is of now, and not one of the regular ones.
  const step = Math.max(1, Math.ceil((samples.length - 2) / BARS));
  const bars = [];
  for (let at = 0; at < samples.length - 1; at += step) {
    const after = samples[Math.min(at + step, samples.length - 1)];
    bars.push(TIERS.map(([tier]) => after[tier] - samples[at][tier]));
  }
  const top = scaleTop(Math.max(0, ...bars.map((bar) => bar.reduce((sum, part) => sum + part, 0))));
  const width = Math.max(1, bars.length);
  const lines = [0, 50, 100].map((y) => shape("line", { x1: 0, x2: width, y1: y, y2: y }));
  byId("hits").setAttribute("viewBox", `0 0 ${width} 100`);
  byId("hits").replaceChildren(...lines, ...bars.flatMap((bar, at) => {
    let y = 100;
    return bar.map((part, tier) => {
      const height = (part / top) * 100;
      y -= height;
      return shape("rect", { x: at + 0.08, y, width: 0.84, height, class: TIERS[tier][0] });
    });
  }));
  byId("hits-unit").textContent = `chunks per ${(step * SAMPLE_MS) / 1000} s`;
  byId("hits-scale").replaceChildren(...[top, top / 2, 0].map((value) => make("span", count(value))));
  byId("hits-times").replaceChildren(...[first, last].map((sample) => make("span", new Date(sample.at_ms).toLocaleTimeString())));
  const sums = TIERS.map(([tier, name]) => [tier, name, last[tier] - first[tier]]);
  byId("legend").replaceChildren(...sums.map(([tier, name, sum]) => {
    const item = document.createElement("li");
    item.append(make("i", "", { class: tier }), `${name} ${count(sum)}`);
    return item;
  }));
  const all = sums.reduce((total, [, , sum]) => total + sum, 0);
  const span = duration(Math.max(0, last.at_ms - first.at_ms));
  byId("hits-summary").textContent = all ? `${count(all)} chunks in the last ${span}.` : `Nothing was read in the last ${span}.`;
}

/** For each tier, a bar of the hit rate at each capacity, above what the store would have been asked. */
function showSizing({ points, missing_nodes }) {
  const plots = ["memory", "disk"].flatMap((tier) => {
    const bars = points.filter((point) => point.tier === tier && point.asked_bytes).map((point) => {
      const percent = 100 * (1 - point.store_bytes / point.asked_bytes);
      const bar = shape("svg", { viewBox: "0 0 1 100", preserveAspectRatio: "none", "aria-hidden": "true" });
      bar.append(shape("rect", { x: 0, y: 100 - percent, width: 1, height: percent, class: tier }));
      const item = make("li", "", { class: point.scale === 1 ? "real" : "" });
      const scale = { 0.25: "¼ ×", 0.5: "½ ×", 1: "now" }[point.scale] ?? `${point.scale} ×`;
      const costs = [bytes(point.store_bytes), dollars(point.store_cost)].map((text) => make("span", text, { class: "quiet" }));
      item.append(make("strong", `${percent.toFixed(0)} %`), bar, make("span", scale), make("span", bytes(point.capacity_bytes)), ...costs);
      return item;
    });
    if (!bars.length) return [];
    const plot = make("figure", "", { id: `sizing-${tier}` });
    plot.append(make("ol"), make("figcaption", `Capacity of ${tier}, then the bytes read from the store and their cost.`, { class: "quiet" }));
    plot.firstChild.append(...bars);
    return [plot];
  });
  byId("sizing").replaceChildren(...(plots.length ? plots : [make("p", "Nothing was read yet.", { class: "quiet" })]));
  byId("sizing-missing").textContent = missing_nodes.length ? `No response from ${missing_nodes.map(shortNode).join(", ")}.` : "";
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
  const list = items.length ? items : [make("li", "You may read none of the sources.", { class: "quiet" })];
  // A cause stays selected while it is being copied.
  const textOf = (elements) => [...elements].map((element) => element.textContent).join("\n");
  if (textOf(byId("sources").children) === textOf(list)) return;
  byId("sources").replaceChildren(...list);
  const troubled = sources.filter((source) => source.state === "failing" || source.is_stale).length;
  byId("sources-alert").firstChild.textContent = `${troubled} ${troubled === 1 ? "source is" : "sources are"} failing or stale`;
  byId("sources-alert").hidden = !troubled;
}

/** `nowMs` is the server's time, by which datasets expire. */
function showDatasets(scratch, nowMs) {
  const troubled = scratch?.datasets.filter((dataset) => dataset.health !== "healthy").length;
  byId("scratch").hidden = !scratch;
  byId("datasets-alert").hidden = !troubled;
  if (!scratch) return;
  const { datasets } = scratch;
  const isCut = datasets.length < scratch.dataset_count;
  const atLeast = isCut && troubled === datasets.length ? "At least " : "";
  byId("datasets-alert").firstChild.textContent = `${atLeast}${troubled} ${troubled === 1 ? "dataset is" : "datasets are"} degraded or unavailable`;
  const cut = isCut ? ` These are the ${datasets.length} least healthy and largest of ${count(scratch.dataset_count)}; "flightcache ls scratch://" lists all.` : "";
  byId("datasets-summary").textContent = `This node's shards take ${bytes(scratch.stored_bytes)} of ${bytes(scratch.capacity_bytes)}.${cut}`;
  const redundancy = (text) => text.includes("+") ? text : `${text} ${text === "1" ? "copy" : "copies"}`;
  table(byId("datasets"), ["health", "dataset", "owner", "rows", "size", "stored", "redundancy", "expires in"], datasets.map((dataset) => [
    make("strong", dataset.health, { class: dataset.health }), { long: dataset.url }, dataset.owner, dataset.rows,
    { number: bytes(dataset.size_bytes) }, { number: bytes(dataset.stored_bytes) }, redundancy(dataset.redundancy),
    make("span", duration(Math.max(0, dataset.expires_ms - nowMs)), { title: new Date(dataset.expires_ms).toLocaleString() }),
  ]), "None that you may read.");
}

/** A statement that shows only its beginning until it is opened. It stays open across refreshes by its `id`. */
function folded(id, text) {
  const characters = [...text];
  if (characters.length <= FOLDED_CHARS) return { long: text };
  const details = make("details", "", { class: "long" });
  details.open = Boolean(byId(id)?.parentElement.open);
  details.append(make("summary", `${characters.slice(0, FOLDED_CHARS / 2).join("")} …`, { id }), make("pre", text));
  return details;
}

function showUsage({ users, table_usage, missing_nodes }) {
  const heads = ["processor", "sent", "from store", "cost", "hit rate", "resident"];
  const cells = (totals) => [
    duration(totals.cpu_us / 1000), bytes(totals.sent_bytes), bytes(totals.store_bytes), dollars(totals.store_cost),
    hitRate(totals.saved_bytes, totals.store_bytes), bytes(totals.resident_bytes),
  ].map((number) => ({ number }));
  table(byId("users"), ["user", "statements", "reads", ...heads], users.map(([user, totals]) => [{ long: user }, totals.statements, totals.reads, ...cells(totals)]), "None yet.");
  table(byId("table-usage"), ["table", "reads", ...heads], table_usage.map((used) => [{ long: used.name ?? used.url }, used.reads, ...cells(used)]), "None yet.");
  byId("missing-nodes").textContent = missing_nodes.length ? `Missing, as they did not respond: ${missing_nodes.map(shortNode).join(", ")}.` : "";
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
  table(byId("statements"), ["running", "processor", "who", "node", "statement", ""], statements.map((statement) => {
    const button = byId(`cancel-${statement.id}`) ?? cancelButton(statement);
    return [{ number: duration(statement.running_ms) }, { number: duration(statement.cpu_us / 1000) }, statement.user, shortNode(statement.node), folded(`text-${statement.id}`, statement.sql), button];
  }), "None.");
}

function showSlow(requests) {
  const ms = (us) => ({ number: us ? duration(us / 1000) : "–" });
  // These three are left out where they are zero.
  const reused = (stats) => stats.answers_reused ? { number: "answer" } : (stats.masks_reused ?? 0) + (stats.states_reused ?? 0);
  table(byId("slow"), ["took", "at", "who", "request", "rows", "hit", "missed", "reused", "fetch", "decode", "filter", "encode", "ended"], requests.map((request) => {
    const { stats } = request;
    return [
      { number: duration(request.elapsed_ms) }, clock(request.ended_at_ms), request.caller, folded(`slow-${request.ended_at_ms}-${request.elapsed_ms}`, request.text), stats.rows,
      stats.chunks_hit, stats.chunks_missed, reused(stats), ms(stats.fetch_us), ms(stats.decode_us), ms(stats.filter_us + stats.aggregate_us), ms(stats.encode_us),
      stats.stale ? `${request.status}, stale` : request.status,
    ];
  }), "None yet.");
}

function show(figures) {
  const { stats, nodes, hottest } = figures;
  byId("server").textContent = `version ${stats.version}, up ${duration(stats.uptime_s * 1000)}, node ${shortNode(figures.node)}`;
  showTiles(figures);
  showHits(figures.history);
  showSizing(figures.sizing);
  showSources(figures.sources);
  showDatasets(stats.scratch, figures.history.at(-1).at_ms);
  showWarmRules(figures.warm);
  showStatements(figures.statements);
  showUsage(figures);
  showSlow(figures.slow);
  table(byId("hot-objects"), ["uses", "bytes", "table"],
    hottest.objects.map((object) => [object.uses, { number: bytes(object.bytes) }, { long: object.url }]), "Nothing is in memory.");
  table(byId("hot-columns"), ["uses", "bytes", "column", "table"],
    hottest.columns.map((column) => [column.uses, { number: bytes(column.bytes) }, column.column, { long: column.url }]), "Nothing is in memory.");
  table(byId("nodes"), ["node", "location", "state", "slots", "share"],
    nodes.map((node) => [node.id, node.uri ?? "here", node.state, node.slots, { number: `${(node.share * 100).toFixed(1)} %` }]));
  byId("tables").textContent = figures.tables.length ? `(${figures.tables.slice(0, 20).join(", ")}${figures.tables.length > 20 ? " …" : ""})` : "";
}

function complain(error) {
  byId("problem").textContent = error ? `${error.message}` : "";
  byId("problem").hidden = !error;
}

async function refresh() {
  try {
    show(await call("api/figures"));
    complain();
  } catch (error) {
    complain(new Error(error instanceof TypeError ? "The server does not answer. These are its last figures." : error.message));
  }
}

let running;

async function run() {
  const status = byId("sql-status");
  running?.abort();
  running = new AbortController();
  const { signal } = running;
  byId("stop").hidden = false;
  status.textContent = "running …";
  try {
    const answer = await call("api/sql", { statement: byId("statement").value }, signal);
    const cell = (value, column) => value === null ? null : column.is_number ? { number: value } : { long: value };
    const rows = answer.rows.map((row) => row.map((value, at) => cell(value, answer.columns[at])));
    table(byId("answer"), answer.columns.map((column) => column.heading ?? column.name), rows);
    const more = answer.is_cut ? "the first " : "";
    status.textContent = answer.columns.length ? `${more}${count(answer.rows.length)} ${answer.rows.length === 1 ? "row" : "rows"}, ${duration(answer.elapsed_ms)}` : `done, ${duration(answer.elapsed_ms)}`;
  } catch (error) {
    // Another one runs instead.
    if (running?.signal !== signal) return;
    byId("answer").replaceChildren();
    status.textContent = signal.aborted ? "stopped" : error.message;
  }
  if (running?.signal === signal) byId("stop").hidden = true;
}

byId("sql").addEventListener("submit", (event) => { event.preventDefault(); run(); });
byId("statement").addEventListener("keydown", (event) => { if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) { event.preventDefault(); run(); } });
byId("stop").addEventListener("click", () => running?.abort());
document.addEventListener("visibilitychange", () => { if (!document.hidden) refresh(); });
setInterval(() => { if (!document.hidden) refresh(); }, INTERVAL_MS);
refresh();
