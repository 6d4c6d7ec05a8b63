// The first screen: the answers to three questions, and the charts behind them.

const BARS = 60;
const SAMPLE_MS = 10000;
/** A larger cache is advised if it would have saved more than this share of both the last hour's store reads and the current capacity. */
const WORTHWHILE_SHARE = 0.1;
/** The series of the hit rate chart. Each has its key in a sample, a colour and a label. */
const ORIGINS = [["saved_bytes", "memory", "the cache"], ["store_bytes", "store", "the store"]];

const percent = (share) => `${(share * 100).toFixed(0)} %`;
const rateAt = (point) => Math.max(0, 1 - point.store_bytes / point.asked_bytes);

/** Browsing a table's columns reads only its footers, which says nothing about the cache. The counts are this node's. */
const isUnused = ({ tiers, nodes }) => nodes.length === 1 && !tiers.saved_bytes && !TIERS.some(([tier]) => tiers[tier]);

/** Shows an answer in a word or two. Each reason is a line of text or an element. */
function verdict(id, tone, answer, ...reasons) {
  update(byId(id), [make("strong", answer, { class: tone }), ...reasons.filter(Boolean).map((reason) => make("p", reason))]);
}

function showVerdicts(figures) {
  verdict("helps", ...helps(figures));
  verdict("fits", ...fits(figures));
  verdict("wrong", ...wrong(figures));
}

function helps({ tiers, stats, bill, sizing, nodes, history }) {
  // Only the sizing curve has the totals of a cluster. Its point at scale 1 (the current capacity) is measured, not estimated.
  const all = nodes.length > 1 && sizing.points.find((point) => point.scale === 1 && point.asked_bytes);
  const asked = all ? all.asked_bytes : tiers.saved_bytes + stats.store_bytes;
  const saved = all ? Math.max(0, asked - all.store_bytes) : tiers.saved_bytes;
  if (!asked || isUnused({ tiers, nodes })) return ["quiet", "Too early to tell", "No rows were read from a source yet. Run a query twice."];
  const where = all ? ` on ${counted(nodes.length - sizing.missing_nodes.length, "node")}` : nodes.length > 1 ? " on this node" : "";
  const savedCost = all ? all.saved_cost : bill.net_saved_cost;
  const answer = saved < asked / 10 ? "Not so far" : savedCost < 0 ? "Only in bytes" : saved < asked / 2 ? "A little" : "Yes";
  const cost = make("b", dollars(Math.abs(savedCost)));
  const [first, last] = [history[0], history.at(-1)];
  const isIdle = nodes.length === 1 && ORIGINS.every(([key]) => first[key] === last[key]);
  return [
    answer === "Yes" ? "up" : "stale", answer, [make("b", percent(saved / asked)), ` of the bytes${where} came from the cache.`],
    savedCost < 0 ? ["Listings, footers and warming cost ", cost, " more than the cache saved."] : [cost, " was saved, after listings, footers and warming."],
    isIdle && `Nothing was read in the last ${duration(last.at_ms - first.at_ms)}.`,
  ];
}

/** Judges whether the working set fits in the cache. Only bytes read from the store count, so cache hits do not affect the verdict. */
function fits({ tiers, stats, sizing, nodes }) {
  const points = sizing.points.filter((point) => point.asked_bytes);
  const real = points.filter((point) => point.scale === 1);
  const used = [make("b", bytes(stats.resident_bytes)), ` of ${nodes.length > 1 ? "this node's " : ""}${bytes(stats.capacity_bytes)} of memory is in use.`];
  if (!real.length || isUnused({ tiers, nodes })) return ["quiet", "Too early to tell", used];
  const read = real[0].recent_store_bytes;
  const spared = (point) => read - point.recent_store_bytes;
  const larger = points.filter((point) => point.scale > 1).sort((a, b) => a.scale - b.scale);
  const best = Math.max(0, ...larger.map(spared));
  if (best > WORTHWHILE_SHARE * Math.max(read, real[0].capacity_bytes)) {
    const enough = larger.find((point) => spared(point) >= (1 - WORTHWHILE_SHARE) * best);
    const size = [make("b", bytes(enough.capacity_bytes)), ` of ${enough.tier}${nodes.length > 1 ? " in all" : ""}`];
    return ["stale", "No", ["By estimate, ", ...size, " would have spared ", make("b", percent(spared(enough) / read)), ` of the ${bytes(read)} read from the store in the last hour.`], used];
  }
  const recent = `The store served ${bytes(read)} in the last hour.`;
  // A flat curve proves nothing if the data is larger than the largest estimate.
  if (read > Math.max(...real.map((point) => point.capacity_bytes))) {
    return ["stale", "Perhaps not", `${recent} Even 8 times the size would spare little: the data is far larger, or is read only once.`, used];
  }
  return ["up", "Yes", used, read > 0 && `${recent} A larger cache would spare little of that.`];
}

function wrong({ sources, problems, stats, warm, history, nodes, missing_nodes, sizing, disk_shortfall_bytes }) {
  const failed = history.at(-1).failed - history[0].failed;
  const span = duration(history.at(-1).at_ms - history[0].at_ms);
  const datasets = stats.scratch?.datasets ?? [];
  const damaged = datasets.filter((dataset) => dataset.health !== "healthy").length;
  const orMore = damaged === datasets.length && damaged < stats.scratch?.dataset_count ? ", or more" : "";
  const tables = (isCounted) => new Set(problems.filter(({ code }) => isCounted(code)).map(({ table, message }) => table ?? message)).size;
  const sick = nodes.filter((node) => node.set_aside);
  const silent = [...missing_nodes, ...sizing.missing_nodes].filter((id) => !sick.some((node) => node.id === id));
  const troubles = [
    [sources.filter((source) => source.state === "failing" || source.is_stale).length, "source is", "sources are", "failing or stale", "#health"],
    [tables((code) => code === "unreadable"), "table", "tables", "could not be read", "#health"],
    [tables((code) => code === "missing_tables"), "search for tables is", "searches for tables are", "incomplete", "#health"],
    [tables((code) => code === "ambiguous_name"), "table has", "tables have", "an ambiguous name", "#health"],
    [tables((code) => !(code in FAILURES)), "table has", "tables have", "warnings", "#health"],
    [new Set(silent).size, "node does", "nodes do", "not respond", "#health"],
    [damaged, "dataset is", "datasets are", `degraded or unavailable${orMore}`, "#health"],
    [stats.disk_directories_off, "disk directory is", "disk directories are", "switched off after errors", "#cache"],
    [warm.filter((rule) => ["failing", "partial"].includes(rule.state)).length, "warm rule is", "warm rules are", "failing or short of room", "#cache"],
    [failed, "request", "requests", `met a limit or a fault in the last ${span}`, "#failures"],
  ].filter(([number]) => number > 0).map(([number, one, many, rest, href]) => make("a", `${counted(number, one, many)} ${rest}`, { href }));
  troubles.unshift(...sick.map((node) => make("a", `Node ${node.id.slice(0, 8)} is set aside: it ${node.set_aside}`, { href: "#health" })));
  const room = `The disks have room for ${bytes(stats.disk_capacity_bytes)} of the ${bytes(stats.disk_capacity_bytes + disk_shortfall_bytes)} in --disk-capacity`;
  if (disk_shortfall_bytes) troubles.push(make("a", room, { href: "#cache" }));
  if (troubles.length) return ["failing", "Yes", ...troubles];
  const up = sources.filter((source) => source.state === "up").length;
  const members = nodes.length > 1 ? ` All ${nodes.length} nodes respond.` : "";
  const checked = sources.length ? [make("b", `${up} of ${sources.length}`), ` ${sources.length === 1 ? "source is" : "sources are"} known to be up.${members}`] : members;
  return [...(up < sources.length ? ["quiet", "Not so far"] : ["up", "No"]), checked, `No request to this node met a limit or a fault in the last ${span}.`];
}

let noTables;

/** Shows the server's own warning that it has no tables. The page asks once, as each statement counts as the viewer's usage. */
async function showNoTables(tables) {
  if (!tables.length) noTables ??= query("SELECT count(*) FROM information_schema.tables").then(({ warnings }) => warnings, () => void (noTables = null));
  const warnings = tables.length ? [] : (await noTables) ?? [];
  update(byId("no-tables"), warnings.map(({ message }) => make("span", message)));
  byId("no-tables").hidden = !warnings.length;
}

function shape(name, attributes) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  return element;
}

/** Returns the maximum of a chart's axis: `highest` bytes, rounded up to a power of two. */
const scaleTop = (highest) => 2 ** Math.ceil(Math.log2(Math.max(2, highest)));

/** Bars of the bytes from the cache and from the store, from the oldest sample to now. The last bar is still growing. */
function showHits(samples) {
  const [first, last] = [samples[0], samples.at(-1)];
  // The last sample holds the current values, and is not taken at the regular interval.
  const step = Math.max(1, Math.ceil((samples.length - 2) / BARS));
  const bars = [];
  for (let at = 0; at < samples.length - 1; at += step) {
    const after = samples[Math.min(at + step, samples.length - 1)];
    bars.push(ORIGINS.map(([key]) => after[key] - samples[at][key]));
  }
  const top = scaleTop(Math.max(0, ...bars.map((bar) => bar.reduce((sum, part) => sum + part, 0))));
  const width = Math.max(1, bars.length);
  const lines = [0, 50, 100].map((y) => shape("line", { x1: 0, x2: width, y1: y, y2: y }));
  byId("hits").setAttribute("viewBox", `0 0 ${width} 100`);
  byId("hits").replaceChildren(...lines, ...bars.flatMap((bar, at) => {
    let y = 100;
    return bar.map((part, origin) => {
      const height = (part / top) * 100;
      y -= height;
      return shape("rect", { x: at + 0.08, y, width: 0.84, height, class: ORIGINS[origin][1] });
    });
  }));
  byId("hits-unit").textContent = `bytes per ${(step * SAMPLE_MS) / 1000} s`;
  byId("hits-scale").replaceChildren(...[top, top / 2, 0].map((value) => make("span", bytes(value))));
  byId("hits-times").replaceChildren(...[first, last].map((sample) => make("span", new Date(sample.at_ms).toLocaleTimeString())));
  const sums = ORIGINS.map(([key, colour, name]) => [colour, name, last[key] - first[key]]);
  byId("legend").replaceChildren(...sums.map(([colour, name, sum]) => {
    const item = document.createElement("li");
    item.append(make("i", "", { class: colour }), `${name} ${bytes(sum)}`);
    return item;
  }));
  const all = sums.reduce((total, [, , sum]) => total + sum, 0);
  const span = duration(Math.max(0, last.at_ms - first.at_ms));
  byId("hits-summary").textContent = all ? `${percent(sums[0][2] / all)} of ${bytes(all)} came from the cache in the last ${span}.` : `Nothing was read in the last ${span}.`;
}

/** For each tier, draws a bar for the hit rate at each capacity, with the estimated store traffic below it. */
function showSizing({ points, missing_nodes }) {
  const plots = ["memory", "disk"].flatMap((tier) => {
    const bars = points.filter((point) => point.tier === tier && point.asked_bytes).map((point) => {
      const height = 100 * rateAt(point);
      const bar = shape("svg", { viewBox: "0 0 1 100", preserveAspectRatio: "none", "aria-hidden": "true" });
      bar.append(shape("rect", { x: 0, y: 100 - height, width: 1, height, class: tier }));
      const item = make("li", "", { class: point.scale === 1 ? "real" : "" });
      const scale = { 0.25: "¼ ×", 0.5: "½ ×", 1: "now" }[point.scale] ?? `${point.scale} ×`;
      const costs = [bytes(point.store_bytes), dollars(point.store_cost)].map((text) => make("span", text, { class: "quiet" }));
      item.append(make("strong", percent(rateAt(point))), bar, make("span", scale), make("span", bytes(point.capacity_bytes)), ...costs);
      return item;
    });
    if (!bars.length) return [];
    const caption = make("figcaption", `Capacity of ${tier}, then the bytes read from the store and their cost.`, { class: "quiet" });
    return [make("figure", [make("ol", bars), caption], { id: `sizing-${tier}` })];
  });
  byId("sizing").replaceChildren(...(plots.length ? plots : [make("p", "Nothing was read yet.", { class: "quiet" })]));
  byId("sizing-missing").textContent = missing_nodes.length ? `No response from ${missing_nodes.map(shortNode).join(", ")}.` : "";
}
