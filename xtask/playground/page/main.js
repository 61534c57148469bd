"use strict";
// The page's state: what runs, which moment is shown, and what users do.

const $ = (id) => document.getElementById(id);
const data = (id) => JSON.parse($(id).textContent || "null");
const STORIES = data("stories") ?? [];

const state = {
  recordings: [], views: [], t: 0, unit: 1, playing: false, selection: null, proposed: 0,
  /// Chapters of a story: their captions and ends.
  chapters: null, chapter: 0,
  /// A seed of the simulator is shown: it cannot be changed.
  seed: null,
  /// The seed search in progress.
  hunting: null,
  /// A notice that is shown until something else is opened.
  notice: "",
};
let engine, known;

const end = () => Math.max(0, ...state.recordings.map((recording) => recording.end));
const algorithms = () => state.recordings.map((recording) => recording.algorithm);

// ---- Runs

function stage(recording, only) {
  const host = document.createElement("article");
  host.className = recording.nodes > 5 ? "stage many" : "stage";
  host.innerHTML = `<div class="head"><h2></h2><p class="costs"></p></div>
    <svg role="group"></svg><canvas role="img"></canvas>`;
  host.querySelector("h2").textContent = TITLE[recording.algorithm];
  const svg = host.querySelector("svg"), canvas = host.querySelector("canvas");
  svg.setAttribute("aria-label", `${TITLE[recording.algorithm]}: nodes and messages`);
  canvas.setAttribute("aria-label", "Space-time diagram: time runs down, messages slant");
  $("stages").append(host);
  const select = (what) => choose(what && { ...what, recording });
  return { host, recording, costs: host.querySelector(".costs"), cluster: new Cluster(svg, select), diagram: new Diagram(canvas), only };
}

/// How much longer messages take than in a new cluster: each seed of the simulator has its own network.
function unit(recording) {
  const spans = [...recording.messages.values()].filter((m) => m.end && !m.lost).map((m) => m.end - m.sent).sort((a, b) => a - b);
  return spans.length ? Math.max(spans[spans.length >> 1] / 10, 0.002) : 1;
}

function put(recordings) {
  state.hunting = null;
  state.notice = "";
  state.unit = state.seed ? unit(recordings[0]) : 1;
  state.recordings = recordings;
  state.selection = null;
  $("stages").replaceChildren();
  $("stages").classList.toggle("two", recordings.length > 1);
  state.views = recordings.map((recording) => stage(recording, recordings.length === 1));
  show();
}

/// Opens a script for each algorithm.
function open(names, scripts) {
  state.seed = null;
  const recordings = names.map((algorithm, index) => {
    const recording = new Recording(algorithm, `r${index}`);
    recording.apply(engine.ask(`open r${index} ${algorithm}\n${scripts[index] ?? scripts[0]}`));
    return recording;
  });
  put(recordings);
  return recordings;
}

function free() {
  const names = [$("algorithm").value, $("beside").value].filter(Boolean);
  const planted = $("bug").value && !$("breaking").hidden ? ` planted=${$("bug").value}` : "";
  tell(null);
  open(names, names.map((name, index) => fresh(name, $("count").value, index ? "" : planted)));
  Object.assign(state, { t: 0, proposed: 0 });
  play(!matchMedia("(prefers-reduced-motion: reduce)").matches);
}

/// Milliseconds between two chapters. The last event of one and the first of the next often have the
/// same simulated time, and a chapter must end between them.
const CHAPTER_GAP = 0.01;

/// Delays the runs so that each chapter starts at the same time in all of them. Returns the chapters.
function alignChapters(recordings) {
  const runs = recordings.map((recording) => ({ recording, chapters: recording.chapters(), delayed: 0 }));
  const aligned = runs[0].chapters.map(({ caption }, index) => {
    const reaching = runs.filter((run) => run.chapters[index]);
    const start = (run) => run.chapters[index].begin + run.delayed;
    const latest = Math.max(...reaching.map(start));
    for (const run of reaching) {
      const by = latest - start(run) + CHAPTER_GAP;
      run.recording.delay(run.chapters[index].first, by);
      run.delayed += by;
      // The first delay survives a rewind, which replays the run from its start.
      if (index === 0) run.recording.lead += by;
    }
    return { caption, begin: latest + CHAPTER_GAP / 2 };
  });
  return aligned.map((chapter, index) => ({ ...chapter, end: aligned[index + 1]?.begin ?? end() }));
}

function tell(told) {
  state.chapters = told;
  state.chapter = 0;
  $("telling").hidden = !told;
}

/// Offers the usual numbers of nodes, and the one that runs, if any does.
function counts(running) {
  const nodes = running || 5;
  const offered = [...new Set([3, 4, 5, 6, 7, nodes])].sort((a, b) => a - b);
  $("count").replaceChildren(...offered.map((count) => new Option(count)));
  $("count").value = nodes;
}

/// Sets the controls to what runs.
function tune(names, nodes) {
  const isOther = $("algorithm").value !== names[0];
  $("algorithm").value = names[0];
  $("beside").value = names[1] ?? "";
  counts(nodes);
  // The bug of a search stays chosen when its seed is shown.
  if (isOther || !state.seed) bugs();
}

/// Opens scripts whose comments are shown as chapters.
function openTold(names, scripts) {
  const [first] = open(names, scripts);
  tune(names, first.nodes);
  const told = alignChapters(state.recordings);
  tell(told.length ? told : null);
  Object.assign(state, { t: told[0]?.begin ?? 0, proposed: 0 });
}

function openStory(story) {
  openTold(story.algorithms, [story.text]);
  play(!matchMedia("(prefers-reduced-motion: reduce)").matches);
}

function openSeed(algorithm, words) {
  const shot = engine.ask(`seed ${algorithm} ${words}`);
  const recording = new Recording(algorithm, null);
  recording.apply({ ...shot, since: 0, failure: shot.property && { property: shot.property, reason: shot.detail, expected: shot.expected } });
  state.seed = { algorithm, words, skipped: shot.skipped };
  tell(null);
  put([recording]);
  tune([algorithm], recording.nodes);
  $("story").value = "";
  play(false);
  // One moment earlier: then the next event shows it.
  state.t = shot.property ? recording.before(recording.end) : 0;
  show();
}

// ---- Time

const slower = () => 400 ** (1 - $("speed").value / 100);

function play(on) {
  state.playing = on;
  $("play").textContent = on ? "❚❚" : "▶︎";
  $("play").setAttribute("aria-label", on ? "Pause" : "Play");
  if (on) { state.last = null; requestAnimationFrame(frame); }
}

/// Whether only heartbeats and similar messages are sent: such time may pass faster.
const isQuiet = () => state.recordings.every((recording) => recording.under(state.t).every((message) => message.chatter || message.due === null));

function frame(at) {
  if (!state.playing) return;
  const passed = Math.min(at - (state.last ?? at), 60);
  state.last = at;
  const factor = slower();
  let span = passed / factor;
  if (factor > 1.05 && isQuiet()) {
    // When nothing happens for long, the next event is reached within a second.
    const ahead = Math.min(...state.recordings.map((one) => (one.next(state.t) ?? one.end + (one.idle ?? 0)) - state.t));
    span = Math.max(passed / Math.max(1, factor / 7), ahead > 150 * state.unit ? (ahead * passed) / 700 / state.unit : 0);
  }
  advance(span * state.unit);
  show(true);
  requestAnimationFrame(frame);
}

/// Advances by this many milliseconds of the cluster; a story stops at the end of its chapter.
function advance(span) {
  const limit = state.chapters?.[state.chapter]?.end ?? Infinity;
  const to = Math.min(state.t + span, limit);
  if (to > end() + 1e-9 && !extend(to - end())) {
    state.t = end();
    play(false);
    return;
  }
  state.t = to;
  if (to >= limit) play(false);
}

/// Lets time pass in the runs themselves. False when no run can continue.
function extend(span) {
  if (state.seed) return false;
  const alive = state.recordings.filter((recording) => !recording.failure);
  for (const recording of alive) ask(recording, `pass ${recording.run} ${Math.max(span, 0.001).toFixed(3)}`);
  return alive.length > 0;
}

function forward() {
  play(false);
  const next = Math.min(...state.recordings.map((recording) => recording.next(state.t) ?? Infinity));
  if (next < Infinity) state.t = next;
  else {
    const idle = Math.min(...state.recordings.map((recording) => recording.idle ?? Infinity));
    if (idle < Infinity && extend(Math.ceil(idle * 1000) / 1000)) state.t = end();
  }
  follow();
  announce();
  show();
}

function back() {
  play(false);
  state.t = Math.max(...state.recordings.map((recording) => recording.before(state.t)));
  follow();
  announce();
  show();
}

/// The chapter of the current moment.
function follow() {
  if (!state.chapters) return;
  const at = state.chapters.findIndex((chapter) => state.t <= chapter.end + 1e-9);
  state.chapter = at < 0 ? state.chapters.length - 1 : at;
}

function announce() {
  const events = state.recordings.map((recording) => recording.events[recording.count(state.t) - 1]);
  $("said").textContent = events.filter(Boolean).map(say).join("; ").slice(0, 200);
}

// ---- Actions of the user

/// Sends a command about one run. When an assertion of the algorithm ends the program, the page keeps what it
/// showed.
function ask(recording, question) {
  const before = recording.lines.map(([text]) => text);
  try {
    recording.apply(engine.ask(question));
  } catch (error) {
    if (!error.fell) throw error;
    recording.failure = { property: "panic", reason: error.message, expected: false };
    play(false);
    recover();
  }
  return before;
}

/// Starts a program again that has ended, with the runs as they were before.
async function recover() {
  await engine.begin();
  for (const { run, algorithm, lines } of state.recordings) {
    engine.ask(`open ${run} ${algorithm}\n${lines.map(([text]) => text).join("\n")}`);
  }
}

/// Adds a step to every run that supports it, at the current moment; later steps are removed.
function act(action) {
  if (state.seed) return;
  const goesOn = state.playing || Boolean(state.chapters);
  const chosen = action.alone ? [state.selection.recording] : state.recordings;
  const steps = chosen.map((recording) => [recording, action.step(recording)]);
  if (state.t < end() - 1e-6 || state.recordings.some((recording) => recording.failure)) rewind();
  tell(null);
  $("story").value = "";
  let wrong = steps.every(([recording]) => recording.failure) ? "this run has ended" : "";
  for (const [recording, step] of steps) {
    if (!step || recording.failure) continue;
    const before = ask(recording, `play ${recording.run}\n${step}`);
    const { failure } = recording;
    if (failure && !failure.property) {
      wrong = failure.reason;
      recording.apply(engine.ask(`open ${recording.run} ${recording.algorithm}\n${before.join("\n")}`));
    }
  }
  if (action.counts) state.proposed++;
  state.t = end();
  $("said").textContent = wrong || `${action.text}: done`;
  state.wrong = wrong;
  show();
  if (goesOn && !wrong && !action.alone) play(true);
}

function rewind() {
  for (const recording of state.recordings) {
    // The step that broke a property is not repeated.
    const moment = Math.max(0, recording.real(state.t) - (recording.failure ? 0.001 : 0));
    const script = engine.ask(`until ${recording.run} ${moment.toFixed(3)}`);
    recording.apply(engine.ask(`open ${recording.run} ${recording.algorithm}\n${script}`));
  }
}

function choose(selection) {
  state.selection = selection;
  state.wrong = "";
  if (selection?.message) play(false);
  show();
}

// ---- Display

function show(quickly) {
  const scale = 3.2 / Math.max(1, 60 / slower()) / state.unit;
  for (const view of state.views) {
    const { recording } = view;
    const selection = state.selection?.recording === recording || !state.selection?.message ? state.selection : null;
    view.cluster.render(recording, state.t, selection);
    view.diagram.render(recording, state.t, scale);
    const costs = recording.costsAt(state.t);
    const text = `<b>${costs.messages}</b> messages · <b>${costs.forced}</b> forced writes · last decision: <b>${costs.delays || "–"}</b> delays`;
    if (view.said !== text) view.costs.innerHTML = view.said = text;
  }
  const last = end() || 1, moment = $("moment");
  if (moment.max !== String(last)) moment.max = last;
  moment.value = state.t;
  $("clock").textContent = state.t < 10_000 ? `${state.t.toFixed(state.unit < 0.5 ? 3 : state.t < 100 ? 1 : 0)} ms` : `${(state.t / 1000).toFixed(2)} s`;
  if (!quickly) moment.setAttribute("aria-valuetext", $("clock").textContent);
  const factor = slower(), pace = factor < 1.05 ? "real time" : `${Math.round(factor)}× slower`;
  if ($("pace").textContent !== pace) $("pace").textContent = pace;
  caption();
  judge();
  if (!quickly || !state.shown || performance.now() - state.shown > 160) { inspect(); state.shown = performance.now(); }
}

function caption() {
  if (!state.chapters) return;
  const { caption: text } = state.chapters[state.chapter];
  if ($("caption").textContent !== text) $("caption").textContent = text;
  $("chapter").textContent = `${state.chapter + 1} of ${state.chapters.length}`;
  const isLast = state.chapter === state.chapters.length - 1;
  const isOver = state.t >= state.chapters[state.chapter].end - 1e-6;
  const words = isLast && isOver ? "Again" : "Next";
  if ($("next").textContent !== words) {
    $("next").textContent = words;
    state.turned = performance.now();
  }
}

/// Shows a violated property when its moment has been reached, the line that could not be played, or a notice.
function judge() {
  const fallen = state.recordings.find((recording) => recording.failure);
  const { property, reason, expected, line } = fallen?.failure ?? {};
  if (!fallen) return pronounce(plainText(state.notice), true);
  if (!property) return pronounce(`Line ${line}: ${plainText(reason)}`, false);
  const isOver = state.t >= fallen.end - 1e-6;
  if (!isOver && !state.seed) return pronounce("");
  const words = known.find((one) => one.name === fallen.algorithm).properties.find((one) => one.name === property);
  const sentence = words?.text || property;
  const source = words?.source ? ` (${words.source})` : "";
  const text = isOver
    ? `<strong>No longer true: ${plainText(sentence.toLowerCase())}</strong>${plainText(source)}. ${plainText(reason)}.${expected ? " The algorithm does not guarantee it under these faults." : ""}`
    : `${state.t >= fallen.before(fallen.end) ? "The next event" : "This run"} breaks a property: <strong>${plainText(sentence)}</strong>${plainText(source)}.`;
  pronounce(text, expected || !isOver);
}

/// Shows this text above the cluster; nothing when it is empty.
function pronounce(text, isCalm) {
  const host = $("verdict");
  host.hidden = !text;
  host.classList.toggle("calm", Boolean(isCalm));
  if (text && state.judged !== text) host.innerHTML = state.judged = text;
}

function plainText(text) {
  const host = document.createElement("i");
  host.textContent = text;
  return host.innerHTML;
}

/// Shows elements in a container. They are replaced only when their text has changed: a button that the user
/// is about to press stays in place.
function fill(id, says, make) {
  const host = $(id), key = JSON.stringify(says);
  if (host.says === key) return;
  host.says = key;
  host.replaceChildren(...make());
}

function button(text, press, title = "") {
  const made = Object.assign(document.createElement("button"), { textContent: text, title });
  made.addEventListener("click", press);
  return made;
}

function inspect() {
  const { selection, t } = state;
  const recording = selection?.recording ?? state.recordings[0];
  if (!recording) return;
  let text = state.seed
    ? `A replay of a simulator seed: ${state.seed.words}. The seed determines its faults.${state.seed.skipped ? ` The first ${state.seed.skipped} events are left out.` : ""}`
    : "Select a node, a link or a message to act on it.";
  let actions = [];
  if (selection?.node) {
    text = `Node ${NAMES[selection.node]}: ${describe(recording.look(selection.node, t))}`;
    actions = nodeActions(recording, selection.node, state.proposed);
  } else if (selection?.link) {
    text = `The link between ${selection.link.map((node) => NAMES[node]).join(" and ")}`;
    actions = linkActions(selection.link);
  } else if (selection?.message) {
    const message = recording.messages.get(selection.message);
    text = `${NAMES[message.from]} → ${NAMES[message.to]}: ${message.text}`;
    actions = messageActions(message);
  }
  if (state.wrong) text += ` — not possible: ${state.wrong}`;
  if (state.seed) actions = [];
  $("what").textContent = text;
  fill("actions", [selection?.node, selection?.link, selection?.message, actions.map((action) => action.text)],
    () => actions.map((action) => button(action.text, () => act(action), action.title)));
  const happened = last(recording, selection?.node);
  fill("log", happened, () => happened.map((line) => Object.assign(document.createElement("li"), { textContent: line.slice(0, 180), title: line })));
  const under = state.playing ? [] : recording.under(t).slice(0, 10);
  fill("waiting", under.map((message) => message.id), () => under.map((message) => button(
    `${NAMES[message.from]}→${NAMES[message.to]} ${message.kind}`, () => choose({ message: message.id, recording }))));
  $("underway").hidden = !under.length;
}

/// The latest events, of all nodes or of one.
function last(recording, node) {
  const found = [];
  for (let index = recording.count(state.t) - 1; index >= 0 && found.length < 5; index--) {
    const event = recording.events[index];
    if (!node || event.node === node) found.push(say(event));
  }
  return found;
}

// ---- Start

function listen() {
  $("story").addEventListener("change", () => { const story = STORIES.find((one) => one.name === $("story").value); story ? openStory(story) : free(); });
  for (const id of ["algorithm", "beside", "count"]) $(id).addEventListener("change", () => { $("story").value = ""; if (id === "algorithm") bugs(); free(); });
  $("bug").addEventListener("change", () => { source(); $("story").value = ""; free(); });
  $("break").addEventListener("click", () => {
    const shown = $("breaking").hidden;
    $("breaking").hidden = !shown;
    $("break").setAttribute("aria-expanded", String(shown));
    // A chosen bug is part of the run only while the panel is open.
    if ($("bug").value) { $("story").value = ""; free(); }
  });
  $("hunt").addEventListener("click", hunt);
  $("play").addEventListener("click", () => toggle());
  $("back").addEventListener("click", back);
  $("forward").addEventListener("click", forward);
  $("next").addEventListener("click", next);
  $("moment").addEventListener("input", () => { play(false); state.t = Number($("moment").value); follow(); show(); });
  $("speed").addEventListener("input", () => show());
  $("save").addEventListener("click", save);
  $("share").addEventListener("click", async () => {
    // Not `location.hash`: that would open the run again.
    history.replaceState(null, "", `#${await address()}`);
    try { await navigator.clipboard.writeText(location.href); $("share").textContent = "Copied"; } catch { $("share").textContent = "In the address bar"; }
    setTimeout(() => { $("share").textContent = "Copy link"; }, 1600);
  });
  addEventListener("resize", () => {
    for (const view of state.views) { view.cluster.measure(); view.diagram.measure(); }
    show();
  });
  addEventListener("hashchange", visit);
  addEventListener("keydown", keys);
  // A control that was used with the mouse gives the keyboard back to the page.
  let isPointed = false;
  addEventListener("pointerdown", () => { isPointed = true; }, true);
  addEventListener("keydown", () => { isPointed = false; }, true);
  for (const type of ["change", "click"]) {
    addEventListener(type, ({ target }) => {
      const control = type === "change" ? target : target.closest("button");
      if (isPointed) control?.blur();
    });
  }
}

function toggle() {
  if (state.playing) play(false);
  else if (state.chapters && state.t >= state.chapters[state.chapter].end - 1e-6) next();
  else play(true);
  show();
}

function next() {
  const isLast = state.chapter === state.chapters.length - 1;
  const ends = state.chapters[state.chapter].end;
  if (state.t < ends - 1e-6 && state.playing) state.t = ends;
  else if (state.t < ends - 1e-6) { play(true); return; }
  if (isLast && state.t >= ends - 1e-6 && $("next").textContent === "Again") {
    // The user wanted to continue, but the story has just ended.
    if (performance.now() - state.turned < 500) return;
    Object.assign(state, { t: state.chapters[0].begin, chapter: 0 });
  } else if (!isLast) state.chapter++;
  play(true);
  show();
}

/// Whether the focused control has a use for a key of its own: a button for the space bar, a slider for the arrows, a
/// list for all but the arrows to the sides.
function isTaken({ key, target }) {
  if (key === "Escape") return false;
  if (target.closest("button")) return key === " " || key === "Enter";
  return Boolean(target.closest("input") || target.closest("select") && !/^Arrow(Left|Right)$/.test(key));
}

function keys(event) {
  if (event.altKey || event.ctrlKey || event.metaKey || isTaken(event)) return;
  const node = NAMES.indexOf(event.key);
  if (event.key === " ") toggle();
  else if (event.key === "ArrowRight") forward();
  else if (event.key === "ArrowLeft") back();
  else if (event.key === "Escape") choose(null);
  else if (node > 0 && node <= (state.recordings[0]?.nodes ?? 0)) choose({ node, recording: state.recordings[0] });
  else return;
  event.preventDefault();
}

async function main() {
  engine = await Engine.load($("program").textContent);
  known = engine.ask("known");
  $("story").append(new Option("Free play", ""), ...STORIES.map((story) => new Option(story.title, story.name)));
  $("algorithm").append(...known.map(({ name }) => new Option(TITLE[name], name)));
  $("beside").append(new Option("nothing", ""), ...known.map(({ name }) => new Option(TITLE[name], name)));
  counts(5);
  listen();
  bugs();
  const start = data("start");
  if (start && location.hash.length < 2) begin(start);
  else await visit();
  document.body.dataset.ready = Math.round(performance.now());
}

main().catch((error) => {
  const host = $("verdict");
  host.hidden = false;
  host.textContent = `This page does not work here: ${error.message}. It needs a browser from 2023 or later.`;
});
