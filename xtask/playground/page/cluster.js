"use strict";
// The cluster at one moment: nodes, links, and messages in flight.

const NAMES = " abcdefghijklmnopqrstuvwxyz";
const SVG = "http://www.w3.org/2000/svg";

function draw(name, attributes = {}, parent, text) {
  const made = document.createElementNS(SVG, name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  if (text !== undefined) made.textContent = text;
  parent?.append(made);
  return made;
}

class Cluster {
  /// `select` is called with the selection: `{node}`, `{link}` or `{message}`.
  constructor(svg, select) {
    this.svg = svg;
    this.select = select;
    svg.addEventListener("click", (event) => { if (event.target === svg) select(null); });
  }

  /// Read once, not for every frame: reading a size makes the browser lay out the page.
  measure() { this.room = [this.svg.clientWidth || 600, this.svg.clientHeight || 430]; }

  /// `hasBallots`: cards have a line for the accepted ballot.
  layout(count, hasBallots) {
    if (!this.room) this.measure();
    const [width, height] = this.room;
    const shape = [count, width, height, hasBallots].join();
    if (this.shape === shape) return;
    this.shape = shape;
    const narrow = width < 430;
    // Cards of more than ten nodes would hide each other's names.
    const crowded = count > 10;
    this.size = { w: crowded ? 94 : narrow ? (count > 5 ? 94 : 104) : count > 5 ? 116 : 128, h: hasBallots ? 84 : 70 };
    const { w, h } = this.size;
    const across = Math.min(width - w - 8, crowded ? Infinity : 560) / 2, down = (height - h - 10) / 2;
    this.svg.setAttribute("viewBox", `0 0 ${width} ${height}`);
    this.places = [null];
    for (let node = 0; node < count; node++) {
      const turn = (2 * Math.PI * node) / count - Math.PI / 2;
      this.places.push({ x: width / 2 + across * Math.cos(turn), y: height / 2 + down * Math.sin(turn) });
    }
    this.svg.replaceChildren();
    this.links = new Map();
    const links = draw("g", {}, this.svg);
    this.flights = new Map();
    for (let a = 1; a <= count; a++) for (let b = a + 1; b <= count; b++) this.link(a, b, links);
    this.nodes = this.places.map((place, node) => place && this.node(node, place));
    this.air = draw("g", {}, this.svg);
  }

  link(a, b, parent) {
    const from = this.places[a], to = this.places[b];
    const ends = { x1: from.x, y1: from.y, x2: to.x, y2: to.y };
    const line = draw("line", { class: "link", ...ends }, parent);
    const name = `link ${NAMES[a]}–${NAMES[b]}`;
    const reach = draw("line", { class: "reach", tabindex: 0, role: "button", "aria-label": name, ...ends }, parent);
    draw("title", {}, reach, name);
    const choose = () => this.select({ link: [a, b] });
    reach.addEventListener("click", choose);
    reach.addEventListener("keydown", (event) => {
      if (event.key === "Enter") choose();
    });
    this.links.set(`${a},${b}`, line);
  }

  node(node, { x, y }) {
    const { w, h } = this.size;
    const group = draw("g", { class: "node", tabindex: 0, role: "button", transform: `translate(${x - w / 2} ${y - h / 2})`, "data-node": NAMES[node] }, this.svg);
    draw("rect", { class: "ring", x: -4, y: -4, width: w + 8, height: h + 8, rx: 13 }, group);
    draw("rect", { class: "card", width: w, height: h, rx: 10 }, group);
    const parts = {
      group,
      name: draw("text", { class: "name", x: 10, y: 19 }, group, NAMES[node]),
      role: draw("text", { class: "role", x: 25, y: 19 }, group),
      epoch: draw("text", { class: "epoch", x: 10, y: 35 }, group),
      accepted: draw("text", { class: "epoch accepted", x: 10, y: 49 }, group),
      cells: draw("g", { transform: `translate(8 ${h - 27})` }, group),
    };
    const choose = () => this.select({ node });
    group.addEventListener("click", choose);
    group.addEventListener("keydown", (event) => {
      if (event.key === "Enter") choose();
    });
    return parts;
  }

  render(recording, t, selection) {
    this.layout(recording.nodes, recording.algorithm === "paxos");
    const cut = recording.cutAt(t);
    for (const [ends, line] of this.links) {
      const [a, b] = ends.split(",");
      const isCut = cut.has(ends) || cut.has(`${b},${a}`);
      line.setAttribute("class", `link${isCut ? " cut" : ""}${selection?.link?.join() === ends ? " chosen" : ""}`);
    }
    for (let node = 1; node <= recording.nodes; node++) {
      const view = recording.look(node, t);
      const chosen = selection?.node === node;
      const parts = this.nodes[node];
      if (parts.view !== view || parts.chosen !== chosen) this.dress(parts, node, view, chosen);
    }
    this.fly(recording, t, selection);
  }

  dress(parts, node, view, chosen) {
    Object.assign(parts, { view, chosen });
    const classes = ["node"];
    if (view?.leads) classes.push("leads");
    if (!view?.up) classes.push("down");
    if (view?.paused) classes.push("paused");
    if (chosen) classes.push("chosen");
    parts.group.setAttribute("class", classes.join(" "));
    parts.role.textContent = view?.paused ? "paused" : view?.role ?? "";
    parts.epoch.textContent = view?.epoch ?? "";
    parts.accepted.textContent = acceptedBallot(view);
    parts.cells.replaceChildren();
    const wide = this.size.w - 16;
    const texts = (view?.cells ?? []).map((cell) => ({ ...cell, label: label(cell) }));
    // The newest cells that fit.
    let left = wide, shown = [];
    for (const cell of texts.reverse()) {
      const w = Math.max(18, Math.min(wide, cell.label.length * 6.1 + 8));
      if (w > left) break;
      shown.unshift({ ...cell, w });
      left -= w + 3;
    }
    let x = 0;
    for (const cell of shown) {
      const group = draw("g", { class: `cell ${cell.state}${cell.durable ? "" : " soft"}`, transform: `translate(${x} 0)` }, parts.cells);
      draw("rect", { width: cell.w, height: 18, rx: 4 }, group);
      draw("text", { x: cell.w / 2, y: 12.8 }, group, cell.label.length * 6.1 > wide ? cell.label.slice(0, wide / 6.1 - 1) + "…" : cell.label);
      x += cell.w + 3;
    }
    parts.group.setAttribute("aria-label", `node ${NAMES[node]}, ${describe(view)}`);
    parts.group.setAttribute("aria-pressed", String(chosen));
  }

  /// Position of a message between the edges of two cards.
  place(message, progress) {
    const from = this.places[message.from], to = this.places[message.to];
    const dx = to.x - from.x, dy = to.y - from.y;
    const edge = Math.min((this.size.w / 2 + 4) / Math.abs(dx || 1e-9), (this.size.h / 2 + 4) / Math.abs(dy || 1e-9), 0.45);
    const share = edge + (1 - 2 * edge) * progress;
    // The two directions of a link are drawn side by side.
    const length = Math.hypot(dx, dy), aside = 7;
    return { x: from.x + dx * share - (dy / length) * aside, y: from.y + dy * share + (dx / length) * aside };
  }

  fly(recording, t, selection) {
    const under = recording.under(t);
    const busy = under.filter((message) => !message.chatter).length > 12;
    const seen = new Set();
    for (const message of under) {
      seen.add(message.id);
      let parts = this.flights.get(message.id);
      if (!parts) {
        const group = draw("g", {}, this.air);
        draw("circle", { class: "hit", r: 15 }, group);
        const dot = draw("circle", { class: "dot", r: message.chatter ? 4 : 6.5 }, group);
        const text = draw("text", { y: -10 }, group, message.kind);
        group.addEventListener("click", () => this.select({ message: message.id }));
        parts = { group, dot, text };
        this.flights.set(message.id, parts);
      }
      const progress = recording.progress(message, t);
      const isLost = message.lost && progress > 0.5;
      const { x, y } = this.place(message, message.lost ? Math.min(progress, 0.62) : progress);
      parts.group.setAttribute("transform", `translate(${x.toFixed(1)} ${y.toFixed(1)})`);
      const chosen = selection?.message === message.id;
      const held = message.due === null && message.end === null;
      const name = ["message", message.answer && "answer", message.chatter && "chatter", held && "held", isLost && "lost", chosen && "chosen"].filter(Boolean).join(" ");
      if (parts.dressed !== name) parts.group.setAttribute("class", (parts.dressed = name));
      parts.text.style.display = chosen || !(message.chatter || busy) ? "" : "none";
    }
    for (const [id, parts] of this.flights) {
      if (!seen.has(id)) { parts.group.remove(); this.flights.delete(id); }
    }
  }
}

/// Text of a cell: a command, an instance with its value, or a transaction with its state.
function label(cell) {
  if (/^\d+$/.test(cell.at)) return cell.text;
  return cell.text ? `${cell.at} ${cell.text}` : cell.at;
}

/// The ballot in which a Paxos acceptor has accepted the value of its last instance. Empty for other
/// algorithms: log entries have numbers as names, and transactions have no ballot.
function acceptedBallot(view) {
  const instance = view?.cells.findLast((cell) => cell.epoch && !/^\d+$/.test(cell.at));
  return instance ? `accepted ${instance.epoch}` : "";
}

/// A node as text.
function describe(view) {
  if (!view?.up) return "down";
  const state = { good: "decided", bad: "", open: "open" };
  const cells = view.cells.slice(-4).map((cell) => `${label(cell)} ${state[cell.state]}${cell.durable ? "" : ", not on disk yet"}`);
  return [view.paused ? "paused" : view.role, view.epoch, acceptedBallot(view), ...cells].filter(Boolean).join(", ");
}
