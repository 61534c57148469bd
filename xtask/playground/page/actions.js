"use strict";
// Actions on a node, a link or a message, as steps of the scenario language.

const CONTRACT = { paxos: "register", multipaxos: "log", raft: "log", twophase: "commit", threephase: "commit" };
const TITLE = { paxos: "Paxos", multipaxos: "Multi-Paxos", raft: "Raft", twophase: "Two-phase commit", threephase: "Three-phase commit" };

/// Default latencies of a new cluster: a network of 10 ms, disks of 2 ms.
const PACE = ["delay all 10ms", "disk all takes 2ms"];

function fresh(algorithm, nodes, options = "") {
  return [`algorithm ${algorithm}`, `nodes ${nodes}${options}`, ...PACE].join("\n");
}

/// A value, or a transaction, that has not been proposed yet.
function value(count) { return count < 3 ? "XYZ"[count] : `V${count + 1}`; }

/// The instance for a proposal in a register: the first version that the node does not know as chosen.
function instance(recording, node, t) {
  const chosen = (recording.look(node, t)?.cells ?? []).filter((cell) => cell.state === "good").length;
  return `k@${chosen + 1}`;
}

/// The node to which a client sends. When the other algorithm lets every node propose, the request is
/// forwarded to the leader.
function asked(recording, node) {
  const isBeside = state.recordings.some((other) => CONTRACT[other.algorithm] === "register");
  const isLed = recording.looks.some((_, other) => recording.look(other, state.t)?.leads);
  return isBeside && isLed ? "leader" : NAMES[node];
}

/// Buttons for a node: a label, and the step for each recording; none when the algorithm has no such step.
function nodeActions(recording, node, count) {
  const name = NAMES[node], view = recording.look(node, state.t) ?? {};
  const contract = CONTRACT[recording.algorithm];
  if (!view.up) return [{ text: "Restart", step: () => `restart ${name}` }];
  if (view.paused) return [{ text: "Resume", step: () => `resume ${name}` }, { text: "Crash", step: () => `crash ${name} keeping all` }];
  const actions = [];
  const others = (refuses) => NAMES.slice(1, recording.nodes + 1).split("").filter((other) => other !== "a").map((other) => other === refuses ? `${other}:no` : other).join(" ");
  if (contract === "commit") {
    const transaction = `T${count + 1}`;
    actions.push(node === 1
      ? { text: "Begin a transaction", step: () => `begin a ${transaction} ${others()}`, counts: true }
      : { text: `Begin one that ${name} rejects`, step: () => `begin a ${transaction} ${others(name)}`, counts: true });
  } else {
    const proposed = value(count);
    actions.push({
      text: `Propose ${proposed}`, counts: true,
      step: (r) => CONTRACT[r.algorithm] === "register" ? `propose ${name} ${instance(r, node, state.t)} ${proposed}` : `propose ${asked(r, node)} ${proposed}`,
    });
    actions.push({ text: "Read", step: (r) => CONTRACT[r.algorithm] === "register" ? `read ${name} k` : `read ${name}` });
  }
  actions.push(
    { text: "Crash", title: "The process dies; its writes still reach the disk", step: () => `crash ${name} keeping all` },
    { text: "Power loss", title: "Unsynced writes are lost", step: () => `crash ${name}` },
    { text: "Pause", step: () => `pause ${name}` },
    { text: "Isolate", step: () => `isolate ${name}` },
    { text: "Repair links", step: () => `mend ${name}-*` },
    { text: "Slow disk", title: "Each sync takes 60 ms", step: () => `disk ${name} takes 60ms` },
  );
  if (contract === "log") {
    if (view.leads) actions.push({ text: "Transfer leadership", step: () => `transfer ${name}` });
    else actions.push(
      { text: "Remove from the group", step: () => `change leader remove ${name}` },
      { text: "Add as learner", step: () => `change leader add ${name}` },
      { text: "Promote to voter", step: () => `change leader promote ${name}` },
    );
  }
  return actions;
}

function linkActions([a, b]) {
  const from = NAMES[a], to = NAMES[b], both = `${from}-${to}`;
  return [
    { text: "Cut", step: () => `cut ${both}` },
    { text: `Cut ${from}→${to}`, step: () => `cut ${from}->${to}` },
    { text: `Cut ${to}→${from}`, step: () => `cut ${to}->${from}` },
    { text: "Repair", step: () => `mend ${both}` },
    { text: "Slow", title: "Each message takes 80 ms", step: () => `delay ${both} 80ms` },
    { text: "Fast", title: "Each message takes 10 ms", step: () => `delay ${both} 10ms` },
    { text: "Drop half", step: () => `lose ${both} 50%` },
    { text: "Drop none", step: () => `lose ${both} 0%` },
  ];
}

function messageActions(message) {
  const one = (verb) => () => `${verb} message ${message.id}`;
  if (message.end !== null) return [];
  const held = message.due === null;
  return [
    held ? { text: "Release", step: one("release") } : { text: "Hold", step: one("hold") },
    { text: "Deliver now", step: one("deliver") },
    { text: "Drop", step: one("drop") },
    { text: "Duplicate", step: one("duplicate") },
  ].map((action) => ({ ...action, alone: true }));
}

/// One event as text.
function say(event) {
  const who = NAMES[event.node] ?? "", peer = NAMES[event.peer] ?? "";
  const text = event.text ? ` ${event.text}` : "";
  switch (event.what) {
    case "note": return `▸${text}`;
    case "input": return `${who} gets${text}`;
    case "sent": return `${who} → ${peer}${text}`;
    case "received": return `${who} ← ${peer}${text}`;
    case "lost": return `${who} ⇥ ${peer} ${event.kind} is lost`;
    case "doubled": return `${who} → ${peer} ${event.kind} once more`;
    case "held": return `${who} → ${peer} waits for the disk:${text}`;
    case "wrote": return `${who} writes ${event.lsn}:${text}`;
    case "synced": return `${who} has records up to ${event.lsn} on disk`;
    case "told": return `${who} tells its application:${text}`;
    case "answered": return `${who} responds:${text}`;
    case "crashed": return `${who} crashes${event.lsn ? `; ${event.lsn} records are lost` : ""}`;
    case "started": return `${who} starts, boot ${event.lsn}`;
    default: return `${who}${text}`;
  }
}
