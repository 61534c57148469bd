"use strict";
// Actions on a node, a link or a message, as steps of the scenario language.

const CONTRACT = { paxos: "register", multipaxos: "log", raft: "log", twophase: "commit", threephase: "commit" };
const TITLE = { paxos: "Paxos", multipaxos: "Multi-Paxos", raft: "Raft", twophase: "Two-phase commit", threephase: "Three-phase commit" };

/// Default latencies of a new cluster: a network of 10 ms, disks of 2 ms.
const DEFAULT_LATENCY_STEPS = ["delay all 10ms", "disk all takes 2ms"];

function newClusterScript(algorithm, nodeCount, options = "") {
  return [`algorithm ${algorithm}`, `nodes ${nodeCount}${options}`, ...DEFAULT_LATENCY_STEPS].join("\n");
}

/// A value, or a transaction, that has not been proposed yet.
function unusedValue(proposalCount) { return proposalCount < 3 ? "XYZ"[proposalCount] : `V${proposalCount + 1}`; }

/// The instance for a proposal in a register: the first version that the node does not know as chosen.
function nextInstance(recording, node, t) {
  const chosenCount = (recording.viewAt(node, t)?.cells ?? []).filter((cell) => cell.state === "good").length;
  return `k@${chosenCount + 1}`;
}

/// The node to which a client sends. When the other algorithm lets every node propose, the request is
/// forwarded to the leader.
function proposalTarget(recording, node) {
  const isBesideRegister = state.recordings.some((other) => CONTRACT[other.algorithm] === "register");
  const hasLeader = recording.viewHistory.some((_, other) => recording.viewAt(other, state.t)?.leads);
  return isBesideRegister && hasLeader ? "leader" : NODE_NAMES[node];
}

/// Buttons for a node: a label, and the step for each recording; none when the algorithm has no such step.
function nodeActions(recording, node, proposalCount) {
  const name = NODE_NAMES[node], view = recording.viewAt(node, state.t) ?? {};
  const contract = CONTRACT[recording.algorithm];
  if (!view.up) return [{ text: "Restart", step: () => `restart ${name}` }];
  if (view.paused) return [{ text: "Resume", step: () => `resume ${name}` }, { text: "Crash", step: () => `crash ${name} keeping all` }];
  const actions = [];
  const participantList = (rejectingNode) => NODE_NAMES.slice(1, recording.nodeCount + 1).split("").filter((other) => other !== "a").map((other) => other === rejectingNode ? `${other}:no` : other).join(" ");
  if (contract === "commit") {
    const transaction = `T${proposalCount + 1}`;
    actions.push(node === 1
      ? { text: "Begin a transaction", step: () => `begin a ${transaction} ${participantList()}`, isProposal: true }
      : { text: `Begin one that ${name} rejects`, step: () => `begin a ${transaction} ${participantList(name)}`, isProposal: true });
  } else {
    const proposedValue = unusedValue(proposalCount);
    actions.push({
      text: `Propose ${proposedValue}`, isProposal: true,
      step: (target) => CONTRACT[target.algorithm] === "register" ? `propose ${name} ${nextInstance(target, node, state.t)} ${proposedValue}` : `propose ${proposalTarget(target, node)} ${proposedValue}`,
    });
    actions.push({ text: "Read", step: (target) => CONTRACT[target.algorithm] === "register" ? `read ${name} k` : `read ${name}` });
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
  const from = NODE_NAMES[a], to = NODE_NAMES[b], linkName = `${from}-${to}`;
  return [
    { text: "Cut", step: () => `cut ${linkName}` },
    { text: `Cut ${from}→${to}`, step: () => `cut ${from}->${to}` },
    { text: `Cut ${to}→${from}`, step: () => `cut ${to}->${from}` },
    { text: "Repair", step: () => `mend ${linkName}` },
    { text: "Slow", title: "Each message takes 80 ms", step: () => `delay ${linkName} 80ms` },
    { text: "Fast", title: "Each message takes 10 ms", step: () => `delay ${linkName} 10ms` },
    { text: "Drop half", step: () => `lose ${linkName} 50%` },
    { text: "Drop none", step: () => `lose ${linkName} 0%` },
  ];
}

function messageActions(message) {
  const stepWithVerb = (verb) => () => `${verb} message ${message.id}`;
  if (message.end !== null) return [];
  const isHeld = message.dueAt === null;
  return [
    isHeld ? { text: "Release", step: stepWithVerb("release") } : { text: "Hold", step: stepWithVerb("hold") },
    { text: "Deliver now", step: stepWithVerb("deliver") },
    { text: "Drop", step: stepWithVerb("drop") },
    { text: "Duplicate", step: stepWithVerb("duplicate") },
  ].map((action) => ({ ...action, isForSelectedRun: true }));
}

/// One event as text.
function describeEvent(event) {
  const nodeName = NODE_NAMES[event.node] ?? "", peer = NODE_NAMES[event.peer] ?? "";
  const text = event.text ? ` ${event.text}` : "";
  switch (event.eventType) {
    case "note": return `▸${text}`;
    case "input": return `${nodeName} gets${text}`;
    case "sent": return `${nodeName} → ${peer}${text}`;
    case "received": return `${nodeName} ← ${peer}${text}`;
    case "lost": return `${nodeName} ⇥ ${peer} ${event.messageKind} is lost`;
    case "doubled": return `${nodeName} → ${peer} ${event.messageKind} once more`;
    case "held": return `${nodeName} → ${peer} waits for the disk:${text}`;
    case "wrote": return `${nodeName} writes ${event.lsn}:${text}`;
    case "synced": return `${nodeName} has records up to ${event.lsn} on disk`;
    case "told": return `${nodeName} tells its application:${text}`;
    case "answered": return `${nodeName} responds:${text}`;
    case "crashed": return `${nodeName} crashes${event.lostRecordCount ? `; ${event.lostRecordCount} records are lost` : ""}`;
    case "started": return `${nodeName} starts, boot ${event.bootNumber}`;
    default: return `${nodeName}${text}`;
  }
}
