"use strict";
// Lamport's space-time diagram: one line for each node, time runs down, messages slant.

const MARKED_EVENT_TYPES = /^(sent|received|lost|wrote|synced|crashed|started)$/;

class Diagram {
  constructor(canvas) {
    this.canvas = canvas;
    this.palette = null;
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => { this.palette = null; });
  }

  colors() {
    const style = getComputedStyle(document.documentElement);
    const colorNames = ["ink", "quiet", "rule", "faint", "ask", "answer", "chatter", "good", "bad", "wait", "card"];
    return Object.fromEntries(colorNames.map((name) => [name, style.getPropertyValue(`--${name}`).trim()]));
  }

  measure() { this.viewportSize = [this.canvas.clientWidth, this.canvas.clientHeight]; }

  /// `scale`: pixels per millisecond.
  render(recording, moment, scale) {
    const { canvas } = this;
    if (!this.viewportSize) this.measure();
    const [width, height] = this.viewportSize, pixelRatio = devicePixelRatio || 1;
    if (canvas.width !== Math.round(width * pixelRatio) || canvas.height !== Math.round(height * pixelRatio)) {
      canvas.width = Math.round(width * pixelRatio);
      canvas.height = Math.round(height * pixelRatio);
    }
    this.palette ??= this.colors();
    const { palette } = this;
    const context = canvas.getContext("2d");
    context.setTransform(pixelRatio, 0, 0, pixelRatio, 0, 0);
    context.clearRect(0, 0, width, height);
    context.font = "11px system-ui, sans-serif";
    context.textBaseline = "middle";
    // In an idle cluster the diagram stops scrolling, so that the last events stay visible.
    const lastMarkTime = this.lastMarkTime(recording, moment);
    const t = Math.min(moment, lastMarkTime + (0.2 * height) / scale);
    // The run begins at the top; later the current moment stays in place, and earlier ones move up.
    const top = 24, nowY = top + Math.min((height - top) * 0.7, t * scale + 10);
    const x = (node) => ((node - 0.5) * width) / recording.nodeCount;
    const y = (time) => nowY + (time - t) * scale;
    const from = t - (nowY - top) / scale, until = t + (height - nowY) / scale;

    context.save();
    context.beginPath();
    context.rect(0, top, width, height - top);
    context.clip();
    for (let node = 1; node <= recording.nodeCount; node++) this.drawLifeline(context, recording, node, x(node), y, from, until);
    for (const message of recording.messages.values()) {
      const end = message.end ?? Math.min(message.dueAt ?? t, Math.max(t, message.sentAt));
      if (message.sentAt > until || end < from) continue;
      context.globalAlpha = message.sentAt > t ? 0.25 : 1;
      context.strokeStyle = message.lost ? palette.bad : message.isHeartbeat ? palette.chatter : message.isResponse ? palette.answer : palette.ask;
      context.lineWidth = message.isHeartbeat ? 0.8 : 1.5;
      context.setLineDash(message.lost ? [4, 4] : message.end === null ? [2, 3] : []);
      const fraction = message.lost ? 0.62 : 1;
      const ends = [x(message.from), y(message.sentAt), x(message.from) + (x(message.to) - x(message.from)) * fraction, y(message.sentAt + (end - message.sentAt) * fraction)];
      context.beginPath();
      context.moveTo(ends[0], ends[1]);
      context.lineTo(ends[2], ends[3]);
      context.stroke();
      if (message.lost) this.drawCross(context, ends[2], ends[3], 3.5);
    }
    context.setLineDash([]);
    const firstVisibleIndex = lastUpTo(recording.events, (event) => event.t, from) + 1;
    for (let index = firstVisibleIndex; index < recording.events.length; index++) {
      const event = recording.events[index];
      if (event.t > until) break;
      context.globalAlpha = event.t > t ? 0.25 : 1;
      this.drawMark(context, event, x(event.node), y(event.t));
    }
    context.globalAlpha = 1;
    context.strokeStyle = palette.quiet;
    context.lineWidth = 1;
    context.setLineDash([2, 3]);
    context.beginPath();
    context.moveTo(0, nowY);
    context.lineTo(width, nowY);
    context.stroke();
    context.restore();
    if (t < moment) {
      context.textAlign = "right";
      context.fillStyle = palette.quiet;
      context.fillText(`no events for ${Math.round(moment - lastMarkTime)} ms`, width - 4, nowY + 10);
    }
    // The past that is visible; the page's test reads it.
    this.visibleTimeRange = [from, t];

    context.textAlign = "center";
    context.fillStyle = palette.ink;
    context.font = "600 13px system-ui, sans-serif";
    for (let node = 1; node <= recording.nodeCount; node++) context.fillText(NODE_NAMES[node], x(node), 12);
  }

  /// The time of the last event up to `t` that leaves a mark in the diagram; `t` if there is none.
  lastMarkTime(recording, t) {
    for (let index = recording.eventCountAt(t) - 1; index >= 0; index--) {
      if (MARKED_EVENT_TYPES.test(recording.events[index].eventType)) return recording.events[index].t;
    }
    return t;
  }

  drawLifeline(context, recording, node, x, y, from, until) {
    let time = Math.max(from, 0), up = recording.viewAt(node, time)?.up;
    const line = (to) => {
      context.strokeStyle = up ? this.palette.quiet : this.palette.rule;
      context.lineWidth = up ? 1.4 : 1;
      context.setLineDash(up ? [] : [2, 5]);
      context.beginPath();
      context.moveTo(x, y(time));
      context.lineTo(x, y(to));
      context.stroke();
      time = to;
    };
    for (const event of recording.lifecycleEvents[node] ?? []) {
      if (event.t <= time) continue;
      if (event.t > until) break;
      line(event.t);
      up = event.eventType === "started";
    }
    line(Math.max(time, Math.min(until, Math.max(recording.end, time))));
    context.setLineDash([]);
  }

  drawCross(context, x, y, halfSize) {
    context.setLineDash([]);
    context.beginPath();
    context.moveTo(x - halfSize, y - halfSize);
    context.lineTo(x + halfSize, y + halfSize);
    context.moveTo(x - halfSize, y + halfSize);
    context.lineTo(x + halfSize, y - halfSize);
    context.stroke();
  }

  drawMark(context, event, x, y) {
    const { palette } = this;
    if (event.eventType === "wrote") {
      context.fillStyle = palette.card;
      context.strokeStyle = palette.wait;
      context.lineWidth = 1.4;
      context.fillRect(x - 3, y - 3, 6, 6);
      context.strokeRect(x - 3, y - 3, 6, 6);
    } else if (event.eventType === "synced") {
      context.fillStyle = palette.wait;
      context.fillRect(x - 3, y - 3, 6, 6);
    } else if (event.eventType === "crashed") {
      context.strokeStyle = palette.bad;
      context.lineWidth = 2.2;
      this.drawCross(context, x, y, 5);
    } else if (event.eventType === "told" && /^(Committed|Chosen|Commit |Ended)/.test(event.text)) {
      context.fillStyle = palette.good;
      context.beginPath();
      context.arc(x, y, 4, 0, 7);
      context.fill();
    }
  }
}
