// Draws health.json, again and again. Names come from users: all text is set as text, and never as HTML.
"use strict";

const PAUSE_MS = 1000;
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

function lines(node) {
  const flags = [...(node.kept_out ? ["quarantined"] : []), ...node.health];
  const state = node.reason ? `${node.state}: ${node.reason}` : [node.state, ...flags].join(", ");
  const facts = [];
  if (node.progress) facts.push(`healing ${node.progress.done} of ${node.progress.total}`);
  else if (node.pending) facts.push(`${node.pending} to be healed`);
  if (node.lag?.objects) facts.push(`${duration(node.lag.seconds)}, ${bytes(node.lag.bytes)} behind`);
  else if (node.lag) facts.push(node.lag.in_sync ? "in sync" : "unconfirmed");
  if (node.latency !== null) facts.push(node.latency < 1e-4 ? "<0.1 ms" : `${(node.latency * 1000).toFixed(1)} ms`);
  if (node.size !== null && node.free !== null) facts.push(`${bytes(node.free)} free`);
  return [state, facts.join(", ")];
}

const short = (text) => (text.length > LETTERS ? `${text.slice(0, LETTERS - 1)}…` : text);

function box({ node, x, y }) {
  const [state, facts] = lines(node);
  const warned = node.state === "up" && (node.health.length || node.pending || node.kept_out) ? "warned" : "";
  const group = drawn("g", { class: `${node.state} ${warned}`, transform: `translate(${x} ${y})` });
  group.append(
    drawn("title", {}, [node.name, node.type, state, facts].join("\n")),
    drawn("rect", { class: "box", width: WIDTH, height: HEIGHT, rx: 8 }),
    drawn("text", { class: "name", x: 12, y: 24 }, short(node.name)),
    drawn("text", { class: "faint", x: 12, y: 42 }, short(node.type)),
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

function drawGraph(top) {
  const { nodes, rows } = levels(top);
  const widest = Math.max(...rows.map((row) => row.length));
  const width = widest * (WIDTH + GAP) - GAP;
  rows.forEach((row, level) => {
    const left = (width - (row.length * (WIDTH + GAP) - GAP)) / 2;
    row.forEach((each, place) => Object.assign(each, { x: left + place * (WIDTH + GAP), y: level * (HEIGHT + 40) + 2 }));
  });
  const edges = [], boxes = [];
  for (const each of nodes.values()) {
    boxes.push(box(each));
    for (const child of each.node.children) {
      const below = nodes.get(child.name);
      const [x, y, to] = [each.x + WIDTH / 2, each.y + HEIGHT, below.x + WIDTH / 2];
      const middle = (y + below.y) / 2;
      edges.push(drawn("path", { class: "edge", d: `M${x} ${y}C${x} ${middle} ${to} ${middle} ${to} ${below.y}` }));
    }
  }
  const graph = at("graph");
  graph.setAttribute("viewBox", `-2 0 ${width + 4} ${rows.length * (HEIGHT + 40) - 36}`);
  graph.style.maxWidth = `${width * 1.3}px`;
  graph.replaceChildren(...edges, ...boxes);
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

function draw(health) {
  document.title = `${health.name}: ${health.verdict}`;
  at("sentence").textContent = `${health.name}: ${health.sentence}`;
  at("sentence").className = health.verdict;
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
  drawGraph(health);
  fill("decisions", health.decisions.map(decision));
  fill("events", health.events.map(({ time, text }) => {
    const item = made("li", text);
    item.prepend(made("span", `${moment(time)}  `, "faint"));
    return item;
  }));
}

async function follow() {
  let drawn = "";
  for (;;) {
    try {
      const answer = await fetch("health.json");
      const text = await answer.text();
      if (!answer.ok) throw new Error(text);
      if (text !== drawn) draw(JSON.parse(text));  // redrawing would clear the user's selection
      drawn = text;
    } catch {
      drawn = "";
      at("sentence").textContent = "No reply: volgraph has exited, or this machine cannot reach it.";
      at("sentence").className = "silent";
    }
    await new Promise((resume) => setTimeout(resume, PAUSE_MS));
  }
}

follow();
