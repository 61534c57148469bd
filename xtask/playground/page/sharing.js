"use strict";
// Runs as links and as scenario files.

async function transformBytes(text, transformStream) {
  const stream = new Blob([text]).stream().pipeThrough(transformStream);
  return new Uint8Array(await new Response(stream).arrayBuffer());
}

/// The steps of each run as in a file: they end with a step that lets time pass, even if only briefly.
function scripts() {
  return state.recordings.map((recording) => {
    const lastStep = recording.lines.findLast(([text]) => text && !text.startsWith("#"));
    if (!recording.failure && !/^pass /.test(lastStep?.[0])) executeOnRun(recording, `pass ${recording.runName} 0`);
    return engine.execute(`script ${recording.runName}`);
  });
}

async function encodeFragment() {
  const storyPosition = state.chapters ? { story: $("story").value, chapter: state.chapter } : {};
  const run = state.seed ?? { algorithms: algorithms(), scripts: scripts(), t: state.t, ...storyPosition };
  const bytes = await transformBytes(JSON.stringify(run), new CompressionStream("deflate-raw"));
  return btoa(String.fromCharCode(...bytes)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

async function decodeFragment(text) {
  const bytes = Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (c) => c.charCodeAt(0));
  return JSON.parse(new TextDecoder().decode(await transformBytes(bytes, new DecompressionStream("deflate-raw"))));
}

function openSharedRun(run) {
  if (run.words !== undefined) return openSeed(run.algorithm, run.words);
  const story = run.story ?? run.name;
  $("story").value = STORIES.some((candidate) => candidate.name === story) ? story : "";
  if (run.text !== undefined) return openStory(run);
  if (run.chapter !== undefined) openWithChapters(run.algorithms, run.scripts);
  else {
    const [firstRecording] = openScripts(run.algorithms, run.scripts);
    syncControls(run.algorithms, firstRecording.nodeCount);
    setChapters(null);
  }
  setPlaying(false);
  state.t = Math.min(run.t ?? 0, endTime());
  // A moment between two chapters belongs to both.
  state.chapter = run.chapter ?? 0;
  renderPage();
}

/// Opens the run in the page's address. Part of a link is often lost when it is copied.
async function openFromLocation() {
  if (location.hash.length < 2) return openFirstStory();
  try {
    openSharedRun(await decodeFragment(location.hash.slice(1)));
  } catch {
    openFirstStory();
    state.notice = "This link is incomplete, so the first story is shown.";
    renderPage();
  }
}

/// The first story.
function openFirstStory() {
  const [firstStory] = STORIES;
  if (!firstStory) return startFreePlay();
  $("story").value = firstStory.name;
  openStory(firstStory);
}

/// Both runs as one file. Where they differ, each step is for one algorithm only.
function scenarioFileText() {
  const [firstLines, secondLines] = scripts().map((script) => script.trimEnd().split("\n"));
  const algorithmNames = algorithms();
  // A file has one run of an algorithm.
  if (!secondLines || algorithmNames[0] === algorithmNames[1]) return `${firstLines.join("\n")}\n`;
  const isSameLength = firstLines.length === secondLines.length;
  const stepFor = (name, line) => !line || /^(#|algorithm )/.test(line) ? [] : [`on ${name} ${line}`];
  const lines = firstLines.flatMap((line, index) => {
    if (line.startsWith("algorithm ")) return [`algorithm ${algorithmNames.join(" ")}`];
    if (line.startsWith("#") || isSameLength && line === secondLines[index]) return [line];
    return [...stepFor(algorithmNames[0], line), ...isSameLength ? stepFor(algorithmNames[1], secondLines[index]) : []];
  });
  if (!isSameLength) lines.push(...secondLines.flatMap((line) => stepFor(algorithmNames[1], line)));
  return `${lines.join("\n")}\n`;
}

function save() {
  if (state.seed) return;
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([scenarioFileText()], { type: "text/plain" }));
  link.download = `${algorithms().join("-")}.txt`;
  link.click();
  URL.revokeObjectURL(link.href);
  $("said").textContent = `Saved. cargo xtask scenario ${link.download} plays it.`;
}
