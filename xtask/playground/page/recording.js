"use strict";
// Recording of one run, from which any moment can be shown.

/// Steps without simulated time move messages at once; on the page each takes this many milliseconds.
const UNTIMED_STEP_MS = 8;
const HEARTBEAT_KINDS = /^(Heartbeat|Heard|Alive|Confirm|Confirmed|Greet|Hello)$/;
const RESPONSE_KINDS = /^(Vote|Appended|Conflict|ReadIndexed|Promise|Trimmed|Reject|Accepted|Report|Superseded|Acknowledge|Ended|Undecided|Attempted|Refuse|Settled)$/;

/// Index of the last element in a sorted list whose `key` is at most `limit`; -1 for none.
function lastUpTo(list, key, limit) {
  let low = 0, high = list.length;
  while (low < high) {
    const middle = (low + high) >> 1;
    if (key(list[middle]) <= limit) low = middle + 1; else high = middle;
  }
  return low - 1;
}

class Recording {
  constructor(algorithm, runName) {
    this.algorithm = algorithm;
    this.runName = runName;
    this.initialDelay = 0;
    this.clear();
  }

  clear() {
    this.events = [];
    this.viewHistory = [];
    this.messages = new Map();
    this.offset = this.initialDelay;
    this.lines = [];
    this.cutHistory = [];
    this.costs = { messages: 0, forcedWrites: 0, delays: 0 };
    this.requestChains = [];
    /// For each node: when it stopped or started.
    this.lifecycleEvents = [];
    this.end = 0;
    this.nodeCount = 0;
    this.failure = null;
    this.expectedFailure = null;
  }

  /// Shows the events from index `firstEventIndex` on later by `delayMs` milliseconds.
  delay(firstEventIndex, delayMs) {
    this.offset += delayMs;
    this.end += delayMs;
    for (const event of this.events.slice(firstEventIndex)) event.t += delayMs;
    for (const message of this.messages.values()) {
      if (message.sentIndex >= firstEventIndex) message.sentAt += delayMs;
      if (message.end !== null && message.endIndex < firstEventIndex) continue;
      if (message.end !== null) message.end += delayMs;
      if (message.dueAt !== null) message.dueAt += delayMs;
    }
  }

  /// The chapters of the script: caption, index of the first event, and start time. A comment is the
  /// caption of the steps below it. The first line is the title.
  chapters() {
    const chapters = [];
    let captionLines = [];
    for (const [index, [text, startedAt, firstEventIndex]] of this.lines.entries()) {
      if (text.startsWith("#")) { if (index) captionLines.push(text.slice(1).trim()); continue; }
      if (!text || /^(algorithm|nodes|delay|disk|seed)\b/.test(text)) continue;
      const previousEvent = this.events[firstEventIndex - 1];
      const begin = startedAt + (previousEvent ? previousEvent.t - previousEvent.timeMs : this.initialDelay);
      if (captionLines.length) chapters.push({ caption: captionLines.join(" ").trim(), firstEventIndex, begin });
      captionLines = [];
    }
    return chapters;
  }

  isTimed(index) {
    const line = this.lines[lastUpTo(this.lines, (l) => l[2], index)];
    return !line || /^(breaks \S+ by )?pass /.test(line[0]);
  }

  apply(updates) {
    if (!updates.firstEventIndex) this.clear();
    this.nodeCount = updates.nodeCount;
    if (updates.lines) this.lines = updates.lines;
    for (const event of updates.events) this.add(event);
    for (const { eventCount, node, view } of updates.changes) {
      (this.viewHistory[node] ??= []).push({ eventCount: eventCount - (updates.skippedEventCount ?? 0), view });
    }
    for (const [id, arrivalTime] of updates.arrivals ?? []) {
      const message = this.messages.get(id);
      if (!message) continue;
      message.dueAt = arrivalTime === null ? null : arrivalTime + this.offset;
      if (arrivalTime === null) message.isParked = true;
    }
    const cutText = (updates.cutLinks ?? []).join(" ");
    if (cutText !== this.cutHistory.at(-1)?.text) this.cutHistory.push({ eventCount: this.events.length, text: cutText, links: new Set(cutText.split(" ")) });
    this.end = Math.max(this.end, updates.nowMs + this.offset);
    this.idleMs = updates.idleMs;
    this.failure = updates.failure ?? this.expectedFailure ?? null;
  }

  add(event) {
    const index = this.events.length;
    const isTimed = this.isTimed(index);
    if (!isTimed && (event.eventType === "received" || event.eventType === "lost")) this.offset += UNTIMED_STEP_MS;
    event.t = event.timeMs + this.offset;
    event.index = index;
    const hasRemotePeer = event.peer !== undefined && event.peer !== event.node;
    if (event.eventType === "sent" && hasRemotePeer) {
      this.costs.messages++;
      this.messages.set(event.messageId, {
        id: event.messageId, from: event.node, to: event.peer, kind: event.messageKind, text: event.text,
        sentAt: event.t, sentIndex: index, end: null, dueAt: event.t + 10, isParked: false,
        isHeartbeat: HEARTBEAT_KINDS.test(event.messageKind), isResponse: RESPONSE_KINDS.test(event.messageKind),
      });
    } else if (event.eventType === "received" || event.eventType === "lost") {
      const message = this.messages.get(event.messageId);
      if (message && message.end === null) {
        message.end = event.t;
        message.endIndex = index;
        message.lost = event.eventType === "lost";
        message.isParked ||= !isTimed;
      }
    } else if (event.eventType === "wrote" && event.isForced) this.costs.forcedWrites++;
    if (event.eventType === "crashed" || event.eventType === "started") (this.lifecycleEvents[event.node] ??= []).push(event);
    if (event.eventType === "fault" && !event.node && event.text.startsWith("expected: ")) {
      const reason = event.text.slice(10);
      this.expectedFailure = { property: reason.split(":")[0], reason, isExpected: true };
    }
    this.countMessageDelays(event);
    event.costs = { ...this.costs };
    this.events.push(event);
  }

  /// Counts message delays from a client's request to the answer: the longest chain of messages between them.
  countMessageDelays(event) {
    const chain = (this.requestChains[event.node] ??= { requestNumber: 0, depth: 0 });
    if (event.eventType === "input" && /^Request (Propose|Begin)/.test(event.text)) {
      this.requestCount = (this.requestCount ?? 0) + 1;
      Object.assign(chain, { requestNumber: this.requestCount, depth: 0, pendingRequest: this.requestCount });
    } else if (event.eventType === "sent") {
      const message = this.messages.get(event.messageId);
      if (message) message.chain = { requestNumber: chain.requestNumber, depth: chain.depth + 1 };
    } else if (event.eventType === "received") {
      const senderChain = this.messages.get(event.messageId)?.chain;
      if (senderChain && (senderChain.requestNumber > chain.requestNumber || (senderChain.requestNumber === chain.requestNumber && senderChain.depth > chain.depth))) {
        Object.assign(chain, senderChain);
      }
    } else if (event.eventType === "told" && chain.pendingRequest && chain.pendingRequest === chain.requestNumber && /^(Committed|Chosen|Ended)/.test(event.text)) {
      this.costs.delays = chain.depth;
      chain.pendingRequest = 0;
    }
  }

  /// Number of events until a given moment.
  eventCountAt(t) { return lastUpTo(this.events, (event) => event.t, t) + 1; }

  viewAt(node, t) {
    const history = this.viewHistory[node] ?? [];
    return history[lastUpTo(history, (change) => change.eventCount, this.eventCountAt(t))]?.view;
  }

  costsAt(t) { return this.events[this.eventCountAt(t) - 1]?.costs ?? { messages: 0, forcedWrites: 0, delays: 0 }; }

  cutAt(t) { return this.cutHistory[lastUpTo(this.cutHistory, (cut) => cut.eventCount, this.eventCountAt(t))]?.links ?? new Set(); }

  messagesInFlight(t) {
    const inFlight = [];
    for (const message of this.messages.values()) {
      if (message.sentAt <= t && (message.end === null || message.end > t)) inFlight.push(message);
    }
    return inFlight;
  }

  /// From 0 at the sender to 1 at the receiver.
  progress(message, t) {
    const end = message.end ?? message.dueAt;
    const elapsedMs = t - message.sentAt;
    if (end === null || (message.isParked && end - message.sentAt > 2 * UNTIMED_STEP_MS)) {
      const finalApproach = message.end === null ? 0 : Math.max(0, 1 - (message.end - t) / UNTIMED_STEP_MS);
      return Math.min(0.42, elapsedMs / UNTIMED_STEP_MS * 0.42) + 0.58 * finalApproach;
    }
    return Math.min(message.end === null ? 0.97 : 1, elapsedMs / Math.max(end - message.sentAt, 0.01));
  }

  /// The moment on the run's own clock.
  simulatedTime(t) {
    const event = this.events[this.eventCountAt(t) - 1];
    return event ? Math.min(event.timeMs + (t - event.t), this.events[event.index + 1]?.timeMs ?? Infinity) : 0;
  }

  /// The moment of the next event after `t`, or of the last before it.
  nextEventTime(t) { return this.events[this.eventCountAt(t)]?.t; }
  previousEventTime(t) {
    const index = lastUpTo(this.events, (event) => event.t, t - 1e-6);
    return this.events[index]?.t ?? 0;
  }
}
