// Polls and draws health.json and profile.json. Names come from users: all text is set as text, and never as HTML.
"use strict";

const PAUSE_MS = 1000, TIMEOUT_MS = 10000;
const WIDTH = 230, HEIGHT = 104, GAP = 26, LETTERS = 30;

const at = (id) => document.getElementById(id);

function made(tag, text, name) {
  const node = document.createElement(tag);
  node.textContent = text;
  if (name) node.className = name;
  return node;
}

function drawn(tag, values, text = "") {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [key, value] of Object.entries(values)) node.setAttribute(key, value);
  node.textContent = text;
  return node;
}

function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (; count >= 1024 && unit < units.length - 1; unit++) count /= 1024;
  return `${unit && count < 99.95 ? count.toFixed(1) : Math.round(count)} ${units[unit]}`;
}

const moment = (seconds) => new Date(seconds * 1000).toLocaleString();

function duration(seconds) {
  if (seconds > 7200) return `${Math.ceil(seconds / 3600)} h`;
  return seconds > 60 ? `${Math.ceil(seconds / 60)} min` : `${Math.ceil(seconds)} s`;
}

function latency(seconds) {
  if (seconds < 1e-4) return "<0.1 ms";
  return seconds < 1 ? `${(seconds * 1000).toFixed(1)} ms` : `${seconds.toFixed(1)} s`;
}

// --- the graph --------------------------------------------------------------------------------------------------------

// Each node once, with its level: one below the lowest of its parents.
function levels(top) {
  const nodes = new Map();
  const visit = (node, level) => {
    const known = nodes.get(node.name);
    if (known && known.level >= level) return;
    nodes.set(node.name, { node, level });
    for (const child of node.children) visit(child, level + 1);
  };
  visit(top, 0);
  const rows = [];
  for (const each of nodes.values()) (rows[each.level] ??= []).push(each);
  return { nodes, rows };
}

function lines(node, slow) {
  const exclusion = node.problems.some((each) => each.code === "waiting-for-peer") ? "waiting" : "quarantined";
  const flags = [...(node.kept_out ? [exclusion] : []), ...(slow ? ["slow"] : []), ...node.health];
  const state = node.reason ? `${node.state}: ${node.reason}` : [node.state, ...flags].join(", ");
  const facts = [];
  if (node.progress) facts.push(`healing ${node.progress.done} of ${node.progress.total}`);
  else if (node.pending) facts.push(`${node.pending} to be healed`);
  if (node.lag?.objects) facts.push(`${duration(node.lag.seconds)}, ${bytes(node.lag.bytes)} behind`);
  else if (node.lag) facts.push(node.lag.in_sync ? "in sync" : "unconfirmed");
  if (node.out_of_inodes) facts.push("no free inodes");
  else if (node.size !== null && node.free !== null) facts.push(`${bytes(node.free)} free`);
  return [state, facts.join(", ")];
}

const short = (text) => (text.length > LETTERS ? `${text.slice(0, LETTERS - 1)}…` : text);

function box({ node, x, y }, slow) {
  const [state, facts] = lines(node, slow);
  const warned = node.state === "up" && (slow || node.health.length || node.pending || node.kept_out) ? "warned" : "";
  const classes = `${node.state} ${warned} ${slow ? "slow" : ""}`;
  const group = drawn("g", { class: classes, transform: `translate(${x} ${y})` });
  group.append(
    drawn("title", {}, [node.name, node.type, node.server, state, facts].filter(Boolean).join("\n")),
    drawn("rect", { class: "box", width: WIDTH, height: HEIGHT, rx: 8 }),
    drawn("text", { class: "name", x: 12, y: 24 }, short(node.name)),
    drawn("text", { class: "faint", x: 12, y: 42 }, short(node.server || node.type)),
    drawn("text", { x: 12, y: 62 }, short(state)),
    drawn("text", { x: 12, y: 80 }, short(facts)),
  );
  if (node.size && node.free !== null) {
    const room = { x: 12, y: 89, height: 5, rx: 2 };
    group.append(drawn("rect", { class: "room", width: WIDTH - 24, ...room }));
    group.append(drawn("rect", { class: "used", width: (WIDTH - 24) * (1 - node.free / node.size), ...room }));
  }
  return group;
}

// The layouts set `x` and `y` of each node, and return a function for the path of an edge.
function inRows(rows, width) {
  rows.forEach((row, level) => {
    const left = (width - (row.length * (WIDTH + GAP) - GAP)) / 2;
    row.forEach((each, place) => Object.assign(each, { x: left + place * (WIDTH + GAP), y: level * (HEIGHT + 40) }));
  });
  return (above, below) => {
    const [x, y, to] = [above.x + WIDTH / 2, above.y + HEIGHT, below.x + WIDTH / 2];
    const middle = (y + below.y) / 2;
    return `M${x} ${y}C${x} ${middle} ${to} ${middle} ${to} ${below.y}`;
  };
}

function inColumn(all) {
  all.forEach((each, place) => Object.assign(each, { x: each.level * GAP, y: place * (HEIGHT + 12) }));
  return (above, below) => `M${above.x + GAP / 2} ${above.y + HEIGHT}V${below.y + HEIGHT / 2}H${below.x}`;
}

function drawGraph(top, slow) {
  const { nodes, rows } = levels(top);
  const graph = at("graph"), all = [...nodes.values()];
  const widest = Math.max(...rows.map((row) => row.length)) * (WIDTH + GAP) - GAP;
  const isLegible = at("sentence").offsetWidth > 0.6 * widest;
  const path = isLegible ? inRows(rows, widest) : inColumn(all);
  const edges = all.flatMap((each) =>
    each.node.children.map((child) => drawn("path", { class: "edge", d: path(each, nodes.get(child.name)) })));
  const end = (key) => Math.max(...all.map((each) => each[key]));
  graph.setAttribute("viewBox", `-2 -2 ${end("x") + WIDTH + 4} ${end("y") + HEIGHT + 4}`);
  graph.style.maxWidth = `${(end("x") + WIDTH) * 1.1}px`;
  graph.replaceChildren(...edges, ...all.map((each) => box(each, slow.includes(each.node.name))));
}

// --- traffic ----------------------------------------------------------------------------------------------------------

function trafficRow(node, depth, { seconds, slow }) {
  const flow = (count) => (count ? bytes(count / seconds) : "–");
  const busiest = Object.entries(node.fops).filter(([, fop]) => fop.calls).sort(([, a], [, b]) => b.seconds - a.seconds);
  const row = made("tr", "", node.state !== "up" ? "down" : slow.some(({ name }) => name === node.name) ? "slow" : "");
  const cells = [
    node.name,
    node.state !== "up" ? node.state : node.latency === null ? "–" : latency(node.latency),
    node.calls ? (node.calls / seconds).toFixed(1) : "–",
    flow(node.bytes_read),
    flow(node.bytes_written),
    node.errors || "–",
    node.pending || "–",
    busiest.slice(0, 2).map(([name, fop]) => `${name} ${latency(fop.seconds / fop.calls)}`).join(", "),
  ];
  row.append(...cells.map((text) => made("td", text)));
  row.firstChild.style.paddingLeft = `${0.6 + depth}rem`;
  return row;
}

// `profile` is null while this process only monitors the owner of the bricks.
function drawTraffic(profile) {
  const nodes = profile?.nodes ?? [], depths = new Map(), notes = [];
  const depth = (node) => depths.get(node.name) ?? 0;
  for (const node of nodes) for (const child of node.children) depths.set(child, depth(node) + 1);  // parents come first
  if (profile) notes.push(`The calls of this process in the last ${Math.round(profile.seconds)} s.`);
  if (!profile || profile.attached) notes.push("Another process owns the bricks. To see their traffic, run volgraph top.");
  const section = at("traffic");
  section.hidden = false;
  section.querySelector("p").textContent = notes.join(" ");
  section.querySelector("table").hidden = !profile;
  section.querySelector("tbody").replaceChildren(...nodes.map((node) => trafficRow(node, depth(node), profile)));
  at("slow").replaceChildren(...(profile?.slow ?? []).map(({ text }) => made("li", `slow: ${text}`)));
}

// --- everything else --------------------------------------------------------------------------------------------------

function command(line, purpose) {
  const item = document.createElement("li");
  item.append(made("code", line), " ", made("span", purpose, "faint"));
  return item;
}

function decision(conflict) {
  const item = made("li", `${conflict.path} (${conflict.reason})`);
  const list = document.createElement("ul");
  for (const each of conflict.versions) {
    const size = each.kind === "file" ? bytes(each.size) : each.kind;
    list.append(command(each.command, `${each.copy}: ${size}, ${moment(each.time)}`));
  }
  if (!conflict.versions.length) list.append(command(conflict.look, "shows the versions"));
  item.append(list);
  return item;
}

function fill(id, items) {
  at(id).hidden = !items.length;
  at(id).querySelector("ul").replaceChildren(...items);
}

function drawProgress(nodes) {
  const busy = nodes.map(({ node }) => node.progress).filter(Boolean);
  at("progress").hidden = !busy.length;
  if (!busy.length) return;
  const sum = (key) => busy.reduce((all, each) => all + each[key], 0);
  const left = Math.max(...busy.map((each) => each.seconds_left ?? Infinity));
  at("progress").firstElementChild.value = sum("total") ? (sum("done") + sum("begun")) / sum("total") : 0;
  at("progress").lastElementChild.textContent =
    `${sum("done")} of ${sum("total")} healed${left < Infinity ? `, ${duration(left)} left` : ""}`;
}

function draw(health, slow, clients) {
  document.title = `${health.name}: ${health.verdict}`;
  at("sentence").textContent = `${health.name}: ${health.sentence}`;
  at("sentence").className = health.verdict;
  at("sentence").classList.toggle("slow", slow.length > 0);
  const nodes = [...levels(health).nodes.values()];
  const last = (key) => Math.max(0, ...nodes.map(({ node }) => node[key] ?? 0));
  const { good, total } = health.replicas;
  const times = total > 1 ? [`good replicas: ${good === null ? "unknown" : `${good} of ${total}`}`] : [];
  if (last("healed_at")) times.push(`last heal ${moment(last("healed_at"))}`);
  if (last("compared_at")) times.push(`all files compared ${moment(last("compared_at"))}`);
  at("times").textContent = times.join(", ");
  const hints = health.findings.flatMap(({ remedies }) => remedies).filter(({ argv }) => !argv.length);
  at("commands").replaceChildren(
    ...[...new Set(hints.map(({ purpose }) => purpose))].map((text) => made("li", text)),
    ...health.commands.map(({ line, purpose }) => command(line, purpose)),
  );
  drawProgress(nodes);
  drawGraph(health, slow);
  fill("clients", clients.map((text) => made("li", text)));
  fill("decisions", health.decisions.map(decision));
  fill("events", health.events.map(({ time, text }) => {
    const item = made("li", text);
    item.prepend(made("span", `${moment(time)}  `, "faint"));
    return item;
  }));
}

// Without the timeout, a frozen process would keep its last verdict on the page.
async function fetched(path) {
  const response = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) throw new Error(response.statusText);
  return response.json();
}

async function follow() {
  let drawn = "";
  for (;;) {
    try {
      const [health, profile] = await Promise.all([fetched("health.json"), fetched("profile.json")]);
      const slow = (profile?.slow ?? []).map(({ name }) => name);
      const clients = (profile?.nodes ?? []).flatMap(({ clients }) => (clients?.length === 0 ? ["none"] : clients ?? []));
      const text = JSON.stringify([health, slow, clients, innerWidth]);
      if (text !== drawn) draw(health, slow, clients);  // redrawing would clear the user's selection
      drawn = text;
      drawTraffic(profile);
    } catch {
      drawn = "";
      document.title = "volgraph: no reply";
      at("sentence").textContent = "No reply: volgraph has exited or hangs, or this machine cannot reach it.";
      at("sentence").className = "silent";
    }
    await new Promise((resume) => setTimeout(resume, PAUSE_MS));
  }
}

follow();
