"use strict";
// The page's state: what runs, which moment is shown, and what users do.

const $ = (id) => document.getElementById(id);
const embeddedJson = (id) => JSON.parse($(id).textContent || "null");
const STORIES = embeddedJson("stories") ?? [];

const state = {
  recordings: [], views: [], t: 0, latencyScale: 1, playing: false, selection: null, proposalCount: 0,
  /// Chapters of a story: their captions and ends.
  chapters: null, chapter: 0,
  /// A seed of the simulator is shown: it cannot be changed.
  seed: null,
  /// The seed search in progress.
  seedSearch: null,
  /// A notice that is shown until something else is opened.
  notice: "",
};
let engine, algorithmInfos;

const endTime = () => Math.max(0, ...state.recordings.map((recording) => recording.end));
const algorithms = () => state.recordings.map((recording) => recording.algorithm);

// ---- Runs

function createStage(recording, isOnlyRun) {
  const host = document.createElement("article");
  host.className = recording.nodeCount > 5 ? "stage many" : "stage";
  host.innerHTML = `<div class="head"><h2></h2><p class="costs"></p></div>
    <svg role="group"></svg><canvas role="img"></canvas>`;
  host.querySelector("h2").textContent = TITLE[recording.algorithm];
  const svg = host.querySelector("svg"), canvas = host.querySelector("canvas");
  svg.setAttribute("aria-label", `${TITLE[recording.algorithm]}: nodes and messages`);
  canvas.setAttribute("aria-label", "Space-time diagram: time runs down, messages slant");
  $("stages").append(host);
  const select = (selection) => setSelection(selection && { ...selection, recording });
  return { host, recording, costs: host.querySelector(".costs"), cluster: new Cluster(svg, select), diagram: new Diagram(canvas), isOnlyRun };
}

/// How much longer messages take than in a new cluster: each seed of the simulator has its own network.
function latencyScale(recording) {
  const latencies = [...recording.messages.values()].filter((m) => m.end && !m.lost).map((m) => m.end - m.sentAt).sort((a, b) => a - b);
  return latencies.length ? Math.max(latencies[latencies.length >> 1] / 10, 0.002) : 1;
}

function showRecordings(recordings) {
  state.seedSearch = null;
  state.notice = "";
  state.latencyScale = state.seed ? latencyScale(recordings[0]) : 1;
  state.recordings = recordings;
  state.selection = null;
  $("stages").replaceChildren();
  $("stages").classList.toggle("two", recordings.length > 1);
  state.views = recordings.map((recording) => createStage(recording, recordings.length === 1));
  renderPage();
}

/// Opens a script for each algorithm.
function openScripts(algorithmNames, scripts) {
  state.seed = null;
  const recordings = algorithmNames.map((algorithm, index) => {
    const recording = new Recording(algorithm, `r${index}`);
    recording.apply(engine.execute(`open r${index} ${algorithm}\n${scripts[index] ?? scripts[0]}`));
    return recording;
  });
  showRecordings(recordings);
  return recordings;
}

function startFreePlay() {
  const algorithmNames = [$("algorithm").value, $("beside").value].filter(Boolean);
  const plantedOption = $("bug").value && !$("breaking").hidden ? ` planted=${$("bug").value}` : "";
  setChapters(null);
  openScripts(algorithmNames, algorithmNames.map((name, index) => newClusterScript(name, $("count").value, index ? "" : plantedOption)));
  Object.assign(state, { t: 0, proposalCount: 0 });
  setPlaying(!matchMedia("(prefers-reduced-motion: reduce)").matches);
}

/// Milliseconds between two chapters. The last event of one and the first of the next often have the
/// same simulated time, and a chapter must end between them.
const CHAPTER_GAP = 0.01;

/// Delays the runs so that each chapter starts at the same time in all of them. Returns the chapters.
function alignChapters(recordings) {
  const runs = recordings.map((recording) => ({ recording, chapters: recording.chapters(), delayMs: 0 }));
  const aligned = runs[0].chapters.map(({ caption }, index) => {
    const runsWithChapter = runs.filter((run) => run.chapters[index]);
    const start = (run) => run.chapters[index].begin + run.delayMs;
    const latestStart = Math.max(...runsWithChapter.map(start));
    for (const run of runsWithChapter) {
      const delayMs = latestStart - start(run) + CHAPTER_GAP;
      run.recording.delay(run.chapters[index].firstEventIndex, delayMs);
      run.delayMs += delayMs;
      // The first delay survives a rewind, which replays the run from its start.
      if (index === 0) run.recording.initialDelay += delayMs;
    }
    return { caption, begin: latestStart + CHAPTER_GAP / 2 };
  });
  return aligned.map((chapter, index) => ({ ...chapter, end: aligned[index + 1]?.begin ?? endTime() }));
}

function setChapters(chapters) {
  state.chapters = chapters;
  state.chapter = 0;
  $("telling").hidden = !chapters;
}

/// Offers the usual numbers of nodes, and the one that runs, if any does.
function offerNodeCounts(runningCount) {
  const selectedCount = runningCount || 5;
  const offeredCounts = [...new Set([3, 4, 5, 6, 7, selectedCount])].sort((a, b) => a - b);
  $("count").replaceChildren(...offeredCounts.map((count) => new Option(count)));
  $("count").value = selectedCount;
}

/// Sets the controls to what runs.
function syncControls(algorithmNames, nodeCount) {
  const isNewAlgorithm = $("algorithm").value !== algorithmNames[0];
  $("algorithm").value = algorithmNames[0];
  $("beside").value = algorithmNames[1] ?? "";
  offerNodeCounts(nodeCount);
  // The bug of a search stays chosen when its seed is shown.
  if (isNewAlgorithm || !state.seed) offerBugs();
}

/// Opens scripts whose comments are shown as chapters.
function openWithChapters(algorithmNames, scripts) {
  const [firstRecording] = openScripts(algorithmNames, scripts);
  syncControls(algorithmNames, firstRecording.nodeCount);
  const chapters = alignChapters(state.recordings);
  setChapters(chapters.length ? chapters : null);
  Object.assign(state, { t: chapters[0]?.begin ?? 0, proposalCount: 0 });
}

function openStory(story) {
  openWithChapters(story.algorithms, [story.text]);
  setPlaying(!matchMedia("(prefers-reduced-motion: reduce)").matches);
}

function openSeed(algorithm, seedArguments) {
  const replay = engine.execute(`seed ${algorithm} ${seedArguments}`);
  const recording = new Recording(algorithm, null);
  recording.apply({ ...replay, firstEventIndex: 0, failure: replay.property && { property: replay.property, reason: replay.detail, isExpected: replay.isViolationExpected } });
  state.seed = { algorithm, words: seedArguments, skipped: replay.skippedEventCount };
  setChapters(null);
  showRecordings([recording]);
  syncControls([algorithm], recording.nodeCount);
  $("story").value = "";
  setPlaying(false);
  // One moment earlier: then the next event shows it.
  state.t = replay.property ? recording.previousEventTime(recording.end) : 0;
  renderPage();
}

// ---- Time

const slowdownFactor = () => 400 ** (1 - $("speed").value / 100);

function setPlaying(isPlaying) {
  state.playing = isPlaying;
  $("play").textContent = isPlaying ? "❚❚" : "▶︎";
  $("play").setAttribute("aria-label", isPlaying ? "Pause" : "Play");
  if (isPlaying) { state.lastFrameTime = null; requestAnimationFrame(onAnimationFrame); }
}

/// Whether only heartbeats and similar messages are sent: such time may pass faster.
const isQuiet = () => state.recordings.every((recording) => recording.messagesInFlight(state.t).every((message) => message.isHeartbeat || message.dueAt === null));

function onAnimationFrame(frameTime) {
  if (!state.playing) return;
  const elapsedMs = Math.min(frameTime - (state.lastFrameTime ?? frameTime), 60);
  state.lastFrameTime = frameTime;
  const slowdown = slowdownFactor();
  let durationMs = elapsedMs / slowdown;
  if (slowdown > 1.05 && isQuiet()) {
    // When nothing happens for long, the next event is reached within a second.
    const timeToNextEvent = Math.min(...state.recordings.map((recording) => (recording.nextEventTime(state.t) ?? recording.end + (recording.idleMs ?? 0)) - state.t));
    durationMs = Math.max(elapsedMs / Math.max(1, slowdown / 7), timeToNextEvent > 150 * state.latencyScale ? (timeToNextEvent * elapsedMs) / 700 / state.latencyScale : 0);
  }
  advance(durationMs * state.latencyScale);
  renderPage(true);
  requestAnimationFrame(onAnimationFrame);
}

/// Advances by this many milliseconds of the cluster; a story stops at the end of its chapter.
function advance(durationMs) {
  const limit = state.chapters?.[state.chapter]?.end ?? Infinity;
  const targetTime = Math.min(state.t + durationMs, limit);
  if (targetTime > endTime() + 1e-9 && !extendRuns(targetTime - endTime())) {
    state.t = endTime();
    setPlaying(false);
    return;
  }
  state.t = targetTime;
  if (targetTime >= limit) setPlaying(false);
}

/// Lets time pass in the runs themselves. False when no run can continue.
function extendRuns(durationMs) {
  if (state.seed) return false;
  const liveRecordings = state.recordings.filter((recording) => !recording.failure);
  for (const recording of liveRecordings) executeOnRun(recording, `pass ${recording.runName} ${Math.max(durationMs, 0.001).toFixed(3)}`);
  return liveRecordings.length > 0;
}

function stepForward() {
  setPlaying(false);
  const nextEventTime = Math.min(...state.recordings.map((recording) => recording.nextEventTime(state.t) ?? Infinity));
  if (nextEventTime < Infinity) state.t = nextEventTime;
  else {
    const idleMs = Math.min(...state.recordings.map((recording) => recording.idleMs ?? Infinity));
    if (idleMs < Infinity && extendRuns(Math.ceil(idleMs * 1000) / 1000)) state.t = endTime();
  }
  syncChapter();
  announceLatestEvents();
  renderPage();
}

function stepBack() {
  setPlaying(false);
  state.t = Math.max(...state.recordings.map((recording) => recording.previousEventTime(state.t)));
  syncChapter();
  announceLatestEvents();
  renderPage();
}

/// The chapter of the current moment.
function syncChapter() {
  if (!state.chapters) return;
  const chapterIndex = state.chapters.findIndex((chapter) => state.t <= chapter.end + 1e-9);
  state.chapter = chapterIndex < 0 ? state.chapters.length - 1 : chapterIndex;
}

function announceLatestEvents() {
  const events = state.recordings.map((recording) => recording.events[recording.eventCountAt(state.t) - 1]);
  $("said").textContent = events.filter(Boolean).map(describeEvent).join("; ").slice(0, 200);
}

// ---- Actions of the user

/// Sends a command about one run. When an assertion of the algorithm ends the program, the page keeps what it
/// showed.
function executeOnRun(recording, command) {
  const previousLines = recording.lines.map(([text]) => text);
  try {
    recording.apply(engine.execute(command));
  } catch (error) {
    if (!error.isTrap) throw error;
    recording.failure = { property: "panic", reason: error.message, isExpected: false };
    setPlaying(false);
    restartEngine();
  }
  return previousLines;
}

/// Starts a program again that has ended, with the runs as they were before.
async function restartEngine() {
  await engine.instantiate();
  for (const { runName, algorithm, lines } of state.recordings) {
    engine.execute(`open ${runName} ${algorithm}\n${lines.map(([text]) => text).join("\n")}`);
  }
}

/// Adds a step to every run that supports it, at the current moment; later steps are removed.
function applyAction(action) {
  if (state.seed) return;
  const shouldResume = state.playing || Boolean(state.chapters);
  const targetRecordings = action.isForSelectedRun ? [state.selection.recording] : state.recordings;
  const steps = targetRecordings.map((recording) => [recording, action.step(recording)]);
  if (state.t < endTime() - 1e-6 || state.recordings.some((recording) => recording.failure)) rewind();
  setChapters(null);
  $("story").value = "";
  let actionError = steps.every(([recording]) => recording.failure) ? "this run has ended" : "";
  for (const [recording, step] of steps) {
    if (!step || recording.failure) continue;
    const previousLines = executeOnRun(recording, `play ${recording.runName}\n${step}`);
    const { failure } = recording;
    if (failure && !failure.property) {
      actionError = failure.reason;
      recording.apply(engine.execute(`open ${recording.runName} ${recording.algorithm}\n${previousLines.join("\n")}`));
    }
  }
  if (action.isProposal) state.proposalCount++;
  state.t = endTime();
  $("said").textContent = actionError || `${action.text}: done`;
  state.actionError = actionError;
  renderPage();
  if (shouldResume && !actionError && !action.isForSelectedRun) setPlaying(true);
}

function rewind() {
  for (const recording of state.recordings) {
    // The step that broke a property is not repeated.
    const moment = Math.max(0, recording.simulatedTime(state.t) - (recording.failure ? 0.001 : 0));
    const script = engine.execute(`until ${recording.runName} ${moment.toFixed(3)}`);
    recording.apply(engine.execute(`open ${recording.runName} ${recording.algorithm}\n${script}`));
  }
}

function setSelection(selection) {
  state.selection = selection;
  state.actionError = "";
  if (selection?.message) setPlaying(false);
  renderPage();
}

// ---- Display

function renderPage(isAnimationFrame) {
  const scale = 3.2 / Math.max(1, 60 / slowdownFactor()) / state.latencyScale;
  for (const view of state.views) {
    const { recording } = view;
    const selection = state.selection?.recording === recording || !state.selection?.message ? state.selection : null;
    view.cluster.render(recording, state.t, selection);
    view.diagram.render(recording, state.t, scale);
    const costs = recording.costsAt(state.t);
    const text = `<b>${costs.messages}</b> messages · <b>${costs.forcedWrites}</b> forced writes · last decision: <b>${costs.delays || "–"}</b> delays`;
    if (view.costsHtml !== text) view.costs.innerHTML = view.costsHtml = text;
  }
  const sliderMax = endTime() || 1, moment = $("moment");
  if (moment.max !== String(sliderMax)) moment.max = sliderMax;
  moment.value = state.t;
  $("clock").textContent = state.t < 10_000 ? `${state.t.toFixed(state.latencyScale < 0.5 ? 3 : state.t < 100 ? 1 : 0)} ms` : `${(state.t / 1000).toFixed(2)} s`;
  if (!isAnimationFrame) moment.setAttribute("aria-valuetext", $("clock").textContent);
  const slowdown = slowdownFactor(), pace = slowdown < 1.05 ? "real time" : `${Math.round(slowdown)}× slower`;
  if ($("pace").textContent !== pace) $("pace").textContent = pace;
  renderCaption();
  renderVerdict();
  if (!isAnimationFrame || !state.inspectorRenderedAt || performance.now() - state.inspectorRenderedAt > 160) { renderInspector(); state.inspectorRenderedAt = performance.now(); }
}

function renderCaption() {
  if (!state.chapters) return;
  const { caption: text } = state.chapters[state.chapter];
  if ($("caption").textContent !== text) $("caption").textContent = text;
  $("chapter").textContent = `${state.chapter + 1} of ${state.chapters.length}`;
  const isLast = state.chapter === state.chapters.length - 1;
  const isOver = state.t >= state.chapters[state.chapter].end - 1e-6;
  const buttonLabel = isLast && isOver ? "Again" : "Next";
  if ($("next").textContent !== buttonLabel) {
    $("next").textContent = buttonLabel;
    state.nextLabelChangedAt = performance.now();
  }
}

/// Shows a violated property when its moment has been reached, the line that could not be played, or a notice.
function renderVerdict() {
  const failedRecording = state.recordings.find((recording) => recording.failure);
  const { property, reason, isExpected, lineNumber } = failedRecording?.failure ?? {};
  if (!failedRecording) return setVerdict(escapeHtml(state.notice), true);
  if (!property) return setVerdict(`Line ${lineNumber}: ${escapeHtml(reason)}`, false);
  const isOver = state.t >= failedRecording.end - 1e-6;
  if (!isOver && !state.seed) return setVerdict("");
  const propertyInfo = algorithmInfos.find((info) => info.name === failedRecording.algorithm).properties.find((info) => info.name === property);
  const sentence = propertyInfo?.definition || property;
  const source = propertyInfo?.source ? ` (${propertyInfo.source})` : "";
  const text = isOver
    ? `<strong>No longer true: ${escapeHtml(sentence.toLowerCase())}</strong>${escapeHtml(source)}. ${escapeHtml(reason)}.${isExpected ? " The algorithm does not guarantee it under these faults." : ""}`
    : `${state.t >= failedRecording.previousEventTime(failedRecording.end) ? "The next event" : "This run"} breaks a property: <strong>${escapeHtml(sentence)}</strong>${escapeHtml(source)}.`;
  setVerdict(text, isExpected || !isOver);
}

/// Shows this text above the cluster; nothing when it is empty.
function setVerdict(text, isCalm) {
  const host = $("verdict");
  host.hidden = !text;
  host.classList.toggle("calm", Boolean(isCalm));
  if (text && state.verdictHtml !== text) host.innerHTML = state.verdictHtml = text;
}

function escapeHtml(text) {
  const host = document.createElement("i");
  host.textContent = text;
  return host.innerHTML;
}

/// Shows elements in a container. They are replaced only when their text has changed: a button that the user
/// is about to press stays in place.
function replaceIfChanged(id, contentIdentity, createChildren) {
  const host = $(id), key = JSON.stringify(contentIdentity);
  if (host.contentKey === key) return;
  host.contentKey = key;
  host.replaceChildren(...createChildren());
}

function createButton(text, onClick, title = "") {
  const element = Object.assign(document.createElement("button"), { textContent: text, title });
  element.addEventListener("click", onClick);
  return element;
}

function renderInspector() {
  const { selection, t } = state;
  const recording = selection?.recording ?? state.recordings[0];
  if (!recording) return;
  let text = state.seed
    ? `A replay of a simulator seed: ${state.seed.words}. The seed determines its faults.${state.seed.skipped ? ` The first ${state.seed.skipped} events are left out.` : ""}`
    : "Select a node, a link or a message to act on it.";
  let actions = [];
  if (selection?.node) {
    text = `Node ${NODE_NAMES[selection.node]}: ${describeNode(recording.viewAt(selection.node, t))}`;
    actions = nodeActions(recording, selection.node, state.proposalCount);
  } else if (selection?.link) {
    text = `The link between ${selection.link.map((node) => NODE_NAMES[node]).join(" and ")}`;
    actions = linkActions(selection.link);
  } else if (selection?.message) {
    const message = recording.messages.get(selection.message);
    text = `${NODE_NAMES[message.from]} → ${NODE_NAMES[message.to]}: ${message.text}`;
    actions = messageActions(message);
  }
  if (state.actionError) text += ` — not possible: ${state.actionError}`;
  if (state.seed) actions = [];
  $("what").textContent = text;
  replaceIfChanged("actions", [selection?.node, selection?.link, selection?.message, actions.map((action) => action.text)],
    () => actions.map((action) => createButton(action.text, () => applyAction(action), action.title)));
  const eventLines = latestEventLines(recording, selection?.node);
  replaceIfChanged("log", eventLines, () => eventLines.map((line) => Object.assign(document.createElement("li"), { textContent: line.slice(0, 180), title: line })));
  const inFlight = state.playing ? [] : recording.messagesInFlight(t).slice(0, 10);
  replaceIfChanged("waiting", inFlight.map((message) => message.id), () => inFlight.map((message) => createButton(
    `${NODE_NAMES[message.from]}→${NODE_NAMES[message.to]} ${message.kind}`, () => setSelection({ message: message.id, recording }))));
  $("underway").hidden = !inFlight.length;
}

/// The latest events, of all nodes or of one.
function latestEventLines(recording, node) {
  const lines = [];
  for (let index = recording.eventCountAt(state.t) - 1; index >= 0 && lines.length < 5; index--) {
    const event = recording.events[index];
    if (!node || event.node === node) lines.push(describeEvent(event));
  }
  return lines;
}

// ---- Start

function addEventListeners() {
  $("story").addEventListener("change", () => { const story = STORIES.find((candidate) => candidate.name === $("story").value); story ? openStory(story) : startFreePlay(); });
  for (const id of ["algorithm", "beside", "count"]) $(id).addEventListener("change", () => { $("story").value = ""; if (id === "algorithm") offerBugs(); startFreePlay(); });
  $("bug").addEventListener("change", () => { renderBugSource(); $("story").value = ""; startFreePlay(); });
  $("break").addEventListener("click", () => {
    const shouldShow = $("breaking").hidden;
    $("breaking").hidden = !shouldShow;
    $("break").setAttribute("aria-expanded", String(shouldShow));
    // A chosen bug is part of the run only while the panel is open.
    if ($("bug").value) { $("story").value = ""; startFreePlay(); }
  });
  $("hunt").addEventListener("click", searchForSeed);
  $("play").addEventListener("click", () => togglePlayback());
  $("back").addEventListener("click", stepBack);
  $("forward").addEventListener("click", stepForward);
  $("next").addEventListener("click", nextChapter);
  $("moment").addEventListener("input", () => { setPlaying(false); state.t = Number($("moment").value); syncChapter(); renderPage(); });
  $("speed").addEventListener("input", () => renderPage());
  $("save").addEventListener("click", save);
  $("share").addEventListener("click", async () => {
    // Not `location.hash`: that would open the run again.
    history.replaceState(null, "", `#${await encodeFragment()}`);
    try { await navigator.clipboard.writeText(location.href); $("share").textContent = "Copied"; } catch { $("share").textContent = "In the address bar"; }
    setTimeout(() => { $("share").textContent = "Copy link"; }, 1600);
  });
  addEventListener("resize", () => {
    for (const view of state.views) { view.cluster.measure(); view.diagram.measure(); }
    renderPage();
  });
  addEventListener("hashchange", openFromLocation);
  addEventListener("keydown", onKeyDown);
  // A control that was used with the mouse gives the keyboard back to the page.
  let usedPointer = false;
  addEventListener("pointerdown", () => { usedPointer = true; }, true);
  addEventListener("keydown", () => { usedPointer = false; }, true);
  for (const type of ["change", "click"]) {
    addEventListener(type, ({ target }) => {
      const control = type === "change" ? target : target.closest("button");
      if (usedPointer) control?.blur();
    });
  }
}

function togglePlayback() {
  if (state.playing) setPlaying(false);
  else if (state.chapters && state.t >= state.chapters[state.chapter].end - 1e-6) nextChapter();
  else setPlaying(true);
  renderPage();
}

function nextChapter() {
  const isLast = state.chapter === state.chapters.length - 1;
  const chapterEnd = state.chapters[state.chapter].end;
  if (state.t < chapterEnd - 1e-6 && state.playing) state.t = chapterEnd;
  else if (state.t < chapterEnd - 1e-6) { setPlaying(true); return; }
  if (isLast && state.t >= chapterEnd - 1e-6 && $("next").textContent === "Again") {
    // The user wanted to continue, but the story has just ended.
    if (performance.now() - state.nextLabelChangedAt < 500) return;
    Object.assign(state, { t: state.chapters[0].begin, chapter: 0 });
  } else if (!isLast) state.chapter++;
  setPlaying(true);
  renderPage();
}

/// Whether the focused control has a use for a key of its own: a button for the space bar, a slider for the arrows, a
/// list for all but the arrows to the sides.
function isKeyUsedByControl({ key, target }) {
  if (key === "Escape") return false;
  if (target.closest("button")) return key === " " || key === "Enter";
  return Boolean(target.closest("input") || target.closest("select") && !/^Arrow(Left|Right)$/.test(key));
}

function onKeyDown(event) {
  if (event.altKey || event.ctrlKey || event.metaKey || isKeyUsedByControl(event)) return;
  const node = NODE_NAMES.indexOf(event.key);
  if (event.key === " ") togglePlayback();
  else if (event.key === "ArrowRight") stepForward();
  else if (event.key === "ArrowLeft") stepBack();
  else if (event.key === "Escape") setSelection(null);
  else if (node > 0 && node <= (state.recordings[0]?.nodeCount ?? 0)) setSelection({ node, recording: state.recordings[0] });
  else return;
  event.preventDefault();
}

async function main() {
  engine = await Engine.load($("program").textContent);
  algorithmInfos = engine.execute("known");
  $("story").append(new Option("Free play", ""), ...STORIES.map((story) => new Option(story.title, story.name)));
  $("algorithm").append(...algorithmInfos.map(({ name }) => new Option(TITLE[name], name)));
  $("beside").append(new Option("nothing", ""), ...algorithmInfos.map(({ name }) => new Option(TITLE[name], name)));
  offerNodeCounts(5);
  addEventListeners();
  offerBugs();
  const initialView = embeddedJson("start");
  if (initialView && location.hash.length < 2) openSharedRun(initialView);
  else await openFromLocation();
  document.body.dataset.ready = Math.round(performance.now());
}

main().catch((error) => {
  const host = $("verdict");
  host.hidden = false;
  host.textContent = `This page does not work here: ${error.message}. It needs a browser from 2023 or later.`;
});
