"use strict";
// The cluster at one moment: nodes, links, and messages in flight.

const NODE_NAMES = " abcdefghijklmnopqrstuvwxyz";
const SVG_NAMESPACE = "http://www.w3.org/2000/svg";

function draw(name, attributes = {}, parent, text) {
  const element = document.createElementNS(SVG_NAMESPACE, name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  if (text !== undefined) element.textContent = text;
  parent?.append(element);
  return element;
}

class Cluster {
  /// `onSelect` is called with the selection: `{node}`, `{link}` or `{message}`.
  constructor(svg, onSelect) {
    this.svg = svg;
    this.onSelect = onSelect;
    svg.addEventListener("click", (event) => { if (event.target === svg) onSelect(null); });
  }

  /// Read once, not for every frame: reading a size makes the browser lay out the page.
  measure() { this.viewportSize = [this.svg.clientWidth || 600, this.svg.clientHeight || 430]; }

  /// `hasBallots`: cards have a line for the accepted ballot.
  layout(nodeCount, hasBallots) {
    if (!this.viewportSize) this.measure();
    const [width, height] = this.viewportSize;
    const layoutKey = [nodeCount, width, height, hasBallots].join();
    if (this.layoutKey === layoutKey) return;
    this.layoutKey = layoutKey;
    const narrow = width < 430;
    // Cards of more than ten nodes would hide each other's names.
    const crowded = nodeCount > 10;
    this.cardSize = { w: crowded ? 94 : narrow ? (nodeCount > 5 ? 94 : 104) : nodeCount > 5 ? 116 : 128, h: hasBallots ? 84 : 70 };
    const { w, h } = this.cardSize;
    const radiusX = Math.min(width - w - 8, crowded ? Infinity : 560) / 2, radiusY = (height - h - 10) / 2;
    this.svg.setAttribute("viewBox", `0 0 ${width} ${height}`);
    this.nodePositions = [null];
    for (let node = 0; node < nodeCount; node++) {
      const angle = (2 * Math.PI * node) / nodeCount - Math.PI / 2;
      this.nodePositions.push({ x: width / 2 + radiusX * Math.cos(angle), y: height / 2 + radiusY * Math.sin(angle) });
    }
    this.svg.replaceChildren();
    this.links = new Map();
    const links = draw("g", {}, this.svg);
    this.messageElements = new Map();
    for (let a = 1; a <= nodeCount; a++) for (let b = a + 1; b <= nodeCount; b++) this.drawLink(a, b, links);
    this.nodes = this.nodePositions.map((position, node) => position && this.drawNode(node, position));
    this.messageLayer = draw("g", {}, this.svg);
  }

  drawLink(a, b, parent) {
    const from = this.nodePositions[a], to = this.nodePositions[b];
    const ends = { x1: from.x, y1: from.y, x2: to.x, y2: to.y };
    const line = draw("line", { class: "link", ...ends }, parent);
    const name = `link ${NODE_NAMES[a]}–${NODE_NAMES[b]}`;
    const hitArea = draw("line", { class: "reach", tabindex: 0, role: "button", "aria-label": name, ...ends }, parent);
    draw("title", {}, hitArea, name);
    const choose = () => this.onSelect({ link: [a, b] });
    hitArea.addEventListener("click", choose);
    hitArea.addEventListener("keydown", (event) => {
      if (event.key === "Enter") choose();
    });
    this.links.set(`${a},${b}`, line);
  }

  drawNode(node, { x, y }) {
    const { w, h } = this.cardSize;
    const group = draw("g", { class: "node", tabindex: 0, role: "button", transform: `translate(${x - w / 2} ${y - h / 2})`, "data-node": NODE_NAMES[node] }, this.svg);
    draw("rect", { class: "ring", x: -4, y: -4, width: w + 8, height: h + 8, rx: 13 }, group);
    draw("rect", { class: "card", width: w, height: h, rx: 10 }, group);
    const parts = {
      group,
      name: draw("text", { class: "name", x: 10, y: 19 }, group, NODE_NAMES[node]),
      role: draw("text", { class: "role", x: 25, y: 19 }, group),
      epoch: draw("text", { class: "epoch", x: 10, y: 35 }, group),
      accepted: draw("text", { class: "epoch accepted", x: 10, y: 49 }, group),
      cells: draw("g", { transform: `translate(8 ${h - 27})` }, group),
    };
    const choose = () => this.onSelect({ node });
    group.addEventListener("click", choose);
    group.addEventListener("keydown", (event) => {
      if (event.key === "Enter") choose();
    });
    return parts;
  }

  render(recording, t, selection) {
    this.layout(recording.nodeCount, recording.algorithm === "paxos");
    const cutLinks = recording.cutAt(t);
    for (const [ends, line] of this.links) {
      const [a, b] = ends.split(",");
      const isCut = cutLinks.has(ends) || cutLinks.has(`${b},${a}`);
      line.setAttribute("class", `link${isCut ? " cut" : ""}${selection?.link?.join() === ends ? " chosen" : ""}`);
    }
    for (let node = 1; node <= recording.nodeCount; node++) {
      const view = recording.viewAt(node, t);
      const isSelected = selection?.node === node;
      const parts = this.nodes[node];
      if (parts.view !== view || parts.isSelected !== isSelected) this.updateNode(parts, node, view, isSelected);
    }
    this.renderMessages(recording, t, selection);
  }

  updateNode(parts, node, view, isSelected) {
    Object.assign(parts, { view, isSelected });
    const classes = ["node"];
    if (view?.leads) classes.push("leads");
    if (!view?.up) classes.push("down");
    if (view?.paused) classes.push("paused");
    if (isSelected) classes.push("chosen");
    parts.group.setAttribute("class", classes.join(" "));
    parts.role.textContent = view?.paused ? "paused" : view?.role ?? "";
    parts.epoch.textContent = view?.epoch ?? "";
    parts.accepted.textContent = acceptedBallot(view);
    parts.cells.replaceChildren();
    const availableWidth = this.cardSize.w - 16;
    const labelledCells = (view?.cells ?? []).map((cell) => ({ ...cell, displayText: cellText(cell) }));
    // The newest cells that fit.
    let remainingWidth = availableWidth, visibleCells = [];
    for (const cell of labelledCells.reverse()) {
      const w = Math.max(18, Math.min(availableWidth, cell.displayText.length * 6.1 + 8));
      if (w > remainingWidth) break;
      visibleCells.unshift({ ...cell, w });
      remainingWidth -= w + 3;
    }
    let x = 0;
    for (const cell of visibleCells) {
      const group = draw("g", { class: `cell ${cell.state}${cell.durable ? "" : " soft"}`, transform: `translate(${x} 0)` }, parts.cells);
      draw("rect", { width: cell.w, height: 18, rx: 4 }, group);
      draw("text", { x: cell.w / 2, y: 12.8 }, group, cell.displayText.length * 6.1 > availableWidth ? cell.displayText.slice(0, availableWidth / 6.1 - 1) + "…" : cell.displayText);
      x += cell.w + 3;
    }
    parts.group.setAttribute("aria-label", `node ${NODE_NAMES[node]}, ${describeNode(view)}`);
    parts.group.setAttribute("aria-pressed", String(isSelected));
  }

  /// Position of a message between the edges of two cards.
  messagePosition(message, progress) {
    const from = this.nodePositions[message.from], to = this.nodePositions[message.to];
    const dx = to.x - from.x, dy = to.y - from.y;
    const edgeFraction = Math.min((this.cardSize.w / 2 + 4) / Math.abs(dx || 1e-9), (this.cardSize.h / 2 + 4) / Math.abs(dy || 1e-9), 0.45);
    const fraction = edgeFraction + (1 - 2 * edgeFraction) * progress;
    // The two directions of a link are drawn side by side.
    const length = Math.hypot(dx, dy), sideOffset = 7;
    return { x: from.x + dx * fraction - (dy / length) * sideOffset, y: from.y + dy * fraction + (dx / length) * sideOffset };
  }

  renderMessages(recording, t, selection) {
    const inFlight = recording.messagesInFlight(t);
    const isBusy = inFlight.filter((message) => !message.isHeartbeat).length > 12;
    const inFlightIds = new Set();
    for (const message of inFlight) {
      inFlightIds.add(message.id);
      let parts = this.messageElements.get(message.id);
      if (!parts) {
        const group = draw("g", {}, this.messageLayer);
        draw("circle", { class: "hit", r: 15 }, group);
        const dot = draw("circle", { class: "dot", r: message.isHeartbeat ? 4 : 6.5 }, group);
        const text = draw("text", { y: -10 }, group, message.kind);
        group.addEventListener("click", () => this.onSelect({ message: message.id }));
        parts = { group, dot, text };
        this.messageElements.set(message.id, parts);
      }
      const progress = recording.progress(message, t);
      const isLost = message.lost && progress > 0.5;
      const { x, y } = this.messagePosition(message, message.lost ? Math.min(progress, 0.62) : progress);
      parts.group.setAttribute("transform", `translate(${x.toFixed(1)} ${y.toFixed(1)})`);
      const isSelected = selection?.message === message.id;
      const isHeld = message.dueAt === null && message.end === null;
      const className = ["message", message.isResponse && "answer", message.isHeartbeat && "chatter", isHeld && "held", isLost && "lost", isSelected && "chosen"].filter(Boolean).join(" ");
      if (parts.className !== className) parts.group.setAttribute("class", (parts.className = className));
      parts.text.style.display = isSelected || !(message.isHeartbeat || isBusy) ? "" : "none";
    }
    for (const [id, parts] of this.messageElements) {
      if (!inFlightIds.has(id)) { parts.group.remove(); this.messageElements.delete(id); }
    }
  }
}

/// Text of a cell: a command, an instance with its value, or a transaction with its state.
function cellText(cell) {
  if (/^\d+$/.test(cell.label)) return cell.text;
  return cell.text ? `${cell.label} ${cell.text}` : cell.label;
}

/// The ballot in which a Paxos acceptor has accepted the value of its last instance. Empty for other
/// algorithms: log entries have numbers as names, and transactions have no ballot.
function acceptedBallot(view) {
  const instance = view?.cells.findLast((cell) => cell.epoch && !/^\d+$/.test(cell.label));
  return instance ? `accepted ${instance.epoch}` : "";
}

/// A node as text.
function describeNode(view) {
  if (!view?.up) return "down";
  const stateLabels = { good: "decided", bad: "", open: "open" };
  const cells = view.cells.slice(-4).map((cell) => `${cellText(cell)} ${stateLabels[cell.state]}${cell.durable ? "" : ", not on disk yet"}`);
  return [view.paused ? "paused" : view.role, view.epoch, acceptedBallot(view), ...cells].filter(Boolean).join(", ");
}
