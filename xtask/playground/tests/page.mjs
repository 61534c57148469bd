// End-to-end test of the playground: `node page.mjs PAGE [COMMAND…]`, where the command plays a scenario file
// (`cargo xtask scenario`). Ends with status 0 when everything passes.
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdtempSync, rmSync, statSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { pathToFileURL } from "node:url";
import { Browser } from "./browser.mjs";

const [pagePath, ...scenarioCommand] = process.argv.slice(2);
const pageUrl = pathToFileURL(resolve(pagePath)).href;
const button = (text) => `[...document.querySelectorAll("button")].find((b) => b.textContent.trim() === ${JSON.stringify(text)})`;
const node = (name) => `document.querySelector('.node[data-node="${name}"]')`;
let passedCount = 0;

async function check(name, testBody) {
  const browser = await Browser.start();
  try {
    await browser.open(pageUrl);
    await testBody(browser);
    const exceptions = browser.events.filter((message) => message.method === "Runtime.exceptionThrown");
    assert.deepEqual(exceptions.map((message) => message.params.exceptionDetails.exception?.description), []);
    const requestedUrls = browser.events.filter((message) => message.method === "Network.requestWillBeSent").map((message) => message.params.request.url);
    assert.ok(requestedUrls.every((url) => /^(file|data|blob):/.test(url)), `requests left the page: ${requestedUrls}`);
    passedCount++;
    console.log(`ok  ${name}`);
  } finally {
    await browser.stop();
  }
}

/// Opens another address in a new document.
async function reopen(browser, url) {
  await browser.send("Page.navigate", { url: "about:blank" });
  await browser.open(url);
}

/// Plays a file with the command, which must print these transcripts.
function replay(text, transcripts) {
  const directory = mkdtempSync(join(tmpdir(), "playground-"));
  const file = join(directory, "clicked.txt");
  writeFileSync(file, text);
  const [program, ...args] = scenarioCommand;
  const { status, stdout, stderr } = spawnSync(program, [...args, file], { encoding: "utf8", maxBuffer: 1 << 28 });
  rmSync(directory, { recursive: true });
  assert.equal(status, 0, stdout.slice(-2000) + stderr.slice(-2000));
  for (const transcript of transcripts) {
    assert.ok(stdout.includes(transcript.trim()), "the events differ");
    console.log(`    ${transcript.trim().split("\n").length} lines of events are the same`);
  }
}

/// Real-time speed.
async function setRealTimeSpeed(browser) {
  await browser.evaluate(`document.getElementById("speed").focus()`);
  await browser.key("End");
  await browser.evaluate("document.activeElement.blur()");
}

await check("every story is told to its end", async (browser) => {
  const stories = await browser.evaluate(`[...document.getElementById("story").options].map((o) => o.value).filter(Boolean)`);
  assert.ok(stories.length >= 9, `${stories.length} stories`);
  for (const story of stories) {
    await browser.pick("story", story);
    const [, chapterCount] = (await browser.until(`document.getElementById("chapter").textContent`)).split(" of ").map(Number);
    const captions = new Set();
    for (let clicks = 0; ; clicks++) {
      captions.add(await browser.evaluate(`document.getElementById("caption").textContent`));
      if (await browser.evaluate(`document.getElementById("next").textContent === "Again"`)) break;
      assert.ok(clicks < 4 * chapterCount, `${story} does not end`);
      await browser.click(`document.getElementById("next")`);
    }
    assert.equal(captions.size, chapterCount, `${story}: each chapter has its caption`);
    const verdict = await browser.evaluate(`!document.getElementById("verdict").hidden && document.getElementById("verdict").textContent`);
    if (story.includes("divides")) assert.match(verdict, /same decision.*AC1/);
    else assert.equal(verdict, false, story);
    console.log(`    ${story}: ${chapterCount} chapters`);
  }
});

/// Evaluates `expression` at the end of each chapter of a story, where the page waits for the reader.
async function atEachCaption(browser, story, expression) {
  await browser.pick("story", story);
  return browser.evaluate(`setPlaying(false); state.chapters.map((chapter, index) => {
    Object.assign(state, { chapter: index, t: chapter.end });
    renderPage();
    return ${expression};
  })`);
}

await check("at each caption, every run has played that chapter and nothing of the next", async (browser) => {
  for (const story of await browser.evaluate("STORIES.map((story) => story.name)")) {
    const chapters = await atEachCaption(browser, story, `state.views.map(({ recording, diagram }) => ({
      shownEventCount: recording.eventCountAt(state.t),
      playedEventCount: recording.chapters()[index + 1]?.firstEventIndex ?? recording.events.length,
      drawnEventCount: recording.events.filter(({ t, eventType }) => MARKED_EVENT_TYPES.test(eventType) && t >= diagram.visibleTimeRange[0] && t <= diagram.visibleTimeRange[1]).length,
    }))`);
    for (const [index, runs] of chapters.entries()) {
      for (const { shownEventCount, playedEventCount, drawnEventCount } of runs) {
        assert.equal(shownEventCount, playedEventCount, `${story}, chapter ${index + 1}`);
        assert.ok(drawnEventCount > 0, `${story}, chapter ${index + 1}: the diagram is empty`);
      }
    }
  }
});

await check("the dying coordinator is down on both sides until it restarts", async (browser) => {
  const nodeSummaries = await atEachCaption(browser, "story_6_the_coordinator_dies", `state.views.map(({ host }) => {
    const card = (name) => host.querySelector('.node[data-node="' + name + '"]');
    return (card("a").classList.contains("down") ? "a down, b " : "a up, b ") + card("b").querySelector(".cell text").textContent;
  })`);
  assert.deepEqual(nodeSummaries, [
    ["a up, b T1 prepared", "a up, b T1 voted yes"],
    ["a down, b T1 prepared", "a down, b T1 voted yes"],
    ["a down, b T1 prepared", "a down, b T1 voted yes"],
    ["a down, b T1 blocked", "a down, b T1 aborted"],
    ["a up, b T1 aborted", "a up, b T1 aborted"],
  ]);
});

await check("the duel shows the accepted ballot of every acceptor", async (browser) => {
  const ballots = await atEachCaption(browser, "story_2_duelling_proposers",
    `[...document.querySelectorAll(".node .accepted")].map((text) => text.textContent)`);
  assert.ok(ballots[0].filter(Boolean).length < 3, "no majority has accepted yet");
  const last = ballots.at(-1);
  for (const ballot of last) assert.match(ballot, /^accepted \d+\.\d/);
  assert.ok(last.some((ballot) => last.filter((other) => other === ballot).length >= 3), "a majority has the same ballot");
});

await check("a run made by clicking plays elsewhere with the same events", async (browser) => {
  await setRealTimeSpeed(browser);
  await browser.pick("algorithm", "raft");
  await browser.until(`document.querySelector(".node.leads")`);
  const leader = await browser.evaluate(`document.querySelector(".node.leads").dataset.node`);
  await browser.click(node(leader));
  await browser.click(button("Propose X"));
  await browser.until(`document.querySelectorAll(".cell.good").length >= 5`);
  await browser.click(button("Power loss"));
  await browser.until(`document.querySelector(".node.leads:not(.down)") && document.querySelector(".node.down")`);
  await browser.click(node(leader));
  await browser.click(button("Restart"));
  await browser.until(`!document.querySelector(".node.down")`);
  await browser.click(`document.getElementById("play")`);
  const transcript = await browser.evaluate(`engine.execute("transcript r0")`);
  const eventCount = await browser.evaluate(`state.recordings[0].events.length`);
  assert.ok(transcript.includes("X") && eventCount > 50);
  if (scenarioCommand.length) replay(await browser.evaluate("scenarioFileText()"), [transcript]);
});

await check("two runs with different steps are saved as one file", async (browser) => {
  await setRealTimeSpeed(browser);
  await browser.pick("algorithm", "raft");
  await browser.pick("beside", "paxos");
  await browser.until(`document.querySelector(".node.leads")`);
  await browser.evaluate("setPlaying(false); renderPage()");
  await browser.until(`document.querySelector("#waiting button") || (stepForward(), false)`);
  await browser.click(`document.querySelector("#waiting button")`);
  await browser.click(button("Hold"));
  const text = await browser.evaluate("scenarioFileText()");
  assert.match(text, /^algorithm raft paxos\non raft nodes 5\n/);
  assert.match(text, /^on raft hold message \d+$/m);
  assert.match(text, /^on paxos nodes 5$/m);
  assert.doesNotMatch(text, /^on paxos hold/m);
  const transcripts = await browser.evaluate(`["r0", "r1"].map((run) => engine.execute("transcript " + run))`);
  if (scenarioCommand.length) replay(text, transcripts);
});

await check("a node without power has on its disk what was synced", async (browser) => {
  await setRealTimeSpeed(browser);
  await browser.pick("algorithm", "raft");
  const leader = await browser.until(`document.querySelector(".node.leads")?.dataset.node`);
  await browser.evaluate("setPlaying(false); renderPage()");
  const cells = () => browser.evaluate(`[...${node(leader)}.querySelectorAll(".cell text")].map((cell) => cell.textContent)`);
  await browser.click(node(leader));
  await browser.click(button("Slow disk"));
  await browser.click(button("Propose X"));
  assert.ok((await cells()).includes("X"));
  assert.ok(await browser.evaluate(`document.querySelector(".node.leads .cell.soft")`) !== null, "it is on its way to the disk");
  await browser.click(button("Power loss"));
  await browser.until(`document.querySelector(".node.down")`);
  assert.ok(!(await cells()).includes("X"), "X was lost");
  assert.equal(await browser.evaluate(`document.querySelectorAll(".node.down .cell.soft").length`), 0);
});

await check("after a property is broken a run can be changed from an earlier moment", async (browser) => {
  await setRealTimeSpeed(browser);
  await browser.pick("story", "story_7_a_partition_divides");
  const isLast = "state.chapter === state.chapters.length - 1";
  while (!await browser.evaluate(isLast)) await browser.click(`document.getElementById("next")`);
  await browser.until("state.t > state.chapters.at(-1).begin + 1");
  await browser.evaluate("setPlaying(false); renderPage()");
  await browser.click(node("b"));
  await browser.click(button("Repair links"));
  const lines = await browser.evaluate("state.recordings[0].lines.map(([text]) => text)");
  assert.ok(lines.includes("mend b-*"), lines.slice(-3).join("; "));
});

await check("a story's own algorithm can be broken, and looking at its bugs changes nothing", async (browser) => {
  await browser.pick("story", "story_3_a_leader_dies");
  await browser.evaluate("globalThis.before = state.recordings[0]");
  const toggle = () => browser.click(`document.getElementById("break")`);
  for (let times = 0; times < 3; times++) await toggle();
  assert.ok(await browser.evaluate("state.recordings[0] === before && state.chapters !== null"), "the story goes on");
  await browser.pick("bug", "OwnAckBeforeSync");
  await browser.until(`document.querySelectorAll(".node").length === 5`);
  assert.equal(await browser.evaluate(`document.getElementById("verdict").hidden`), true);
  // A script that cannot be played says why.
  await browser.evaluate(`openScripts(["raft"], ["nodes 3 planted=Nothing"]); renderPage()`);
  assert.match(await browser.evaluate(`document.getElementById("verdict").textContent`), /^Line 1: `Nothing` is not a planted bug/);
});

await check("a link opens its run and its story, and a damaged one says so", async (browser) => {
  await browser.pick("story", "story_3_a_leader_dies");
  await browser.click(`document.getElementById("next")`);
  const storyPosition = `["caption", "chapter", "story"].map((id) => document.getElementById(id).value ?? document.getElementById(id).textContent)`;
  await browser.evaluate("setPlaying(false); renderPage()");
  const before = await browser.evaluate(storyPosition);
  await browser.click(`document.getElementById("share")`);
  const link = await browser.until("location.hash.length > 100 && location.href");
  assert.deepEqual(await browser.evaluate(storyPosition), before);
  const hasStory = `document.querySelectorAll(".node").length === 5 && !document.getElementById("telling").hidden`;
  // Once in the open page, once in a new one.
  for (const open of [() => browser.evaluate(`location.hash = "abc"`), () => reopen(browser, `${pageUrl}#abc`)]) {
    await open();
    await browser.until(`document.getElementById("verdict").textContent.startsWith("This link is incomplete")`);
    assert.ok(await browser.evaluate(hasStory), "the first story is there");
  }
  await reopen(browser, link);
  assert.deepEqual(await browser.evaluate(storyPosition), before);
});

await check("a run with more nodes than the page offers names them all, and leads back to a free one", async (browser) => {
  for (const nodeCount of [9, 15]) {
    await browser.evaluate(`openSeed("raft", "seed=7 nodes=${nodeCount} operations=20")`);
    assert.equal(await browser.evaluate(`document.querySelectorAll(".node").length`), nodeCount);
    for (const part of ["outerHTML", "innerText"]) assert.doesNotMatch(await browser.evaluate(`document.getElementById("stages").${part}`), /undefined/);
    const last = "abcdefghijklmno"[nodeCount - 1];
    await browser.key(last);
    assert.match(await browser.evaluate(`document.getElementById("what").textContent`), new RegExp(`^Node ${last}: `));
    assert.equal(await browser.evaluate(`document.getElementById("count").value`), String(nodeCount));
    await browser.pick("algorithm", "multipaxos");
    assert.equal(await browser.evaluate(`document.getElementById("verdict").hidden`), true);
    assert.equal(await browser.evaluate(`document.querySelectorAll(".node").length`), nodeCount);
  }
});

await check("while a story plays, screen readers hear its captions alone", async (browser) => {
  await browser.evaluate(`{ globalThis.heard = new Set();
    const live = "output, [aria-live], [role=alert], [role=status], [role=log], [role=timer]";
    new MutationObserver((changes) => {
      for (const { target } of changes) {
        const region = (target.closest ? target : target.parentElement)?.closest(live);
        if (region && region.getAttribute("aria-live") !== "off") heard.add(region.id);
      }
    }).observe(document.body, { subtree: true, childList: true, characterData: true }); }`);
  await browser.pick("story", "story_3_a_leader_dies");
  await browser.until("state.t > state.chapters[0].begin + 1");
  await browser.click(`document.getElementById("next")`);
  await browser.until("state.chapter > 0 && state.t > state.chapters[1].begin + 1");
  assert.deepEqual(await browser.evaluate("[...heard].filter((id) => id !== 'verdict')"), ["caption"]);
});

await check("keys work after a control was used", async (browser) => {
  const moment = () => browser.evaluate("state.t");
  await browser.pick("story", "story_3_a_leader_dies", true);
  let before = await moment();
  await browser.key("ArrowRight");
  assert.equal(await browser.evaluate(`document.getElementById("story").value`), "story_3_a_leader_dies");
  assert.ok(await moment() > before, "one event forward");
  await browser.click(`document.getElementById("back")`);
  before = await moment();
  await browser.key("ArrowRight");
  assert.ok(await moment() > before, "one event forward");
  await browser.key(" ");
  assert.equal(await browser.evaluate("state.playing"), true);
  await browser.key("b");
  assert.equal(await browser.evaluate("state.selection.node"), 2);
  await browser.evaluate(`document.querySelector(".reach").focus()`);
  await browser.key("Enter");
  assert.match(await browser.evaluate(`document.getElementById("what").textContent`), /^The link between a and b/);
});

await check("the page finds a seed that shows a planted bug", async (browser) => {
  await browser.pick("algorithm", "raft");
  await browser.click(`document.getElementById("break")`);
  await browser.pick("bug", "OwnAckBeforeSync");
  await browser.click(`document.getElementById("hunt")`);
  const before = await browser.until(`!document.getElementById("verdict").hidden && document.getElementById("verdict").textContent`, 120_000);
  assert.match(before, /next event breaks a property.*Ongaro/);
  for (let steps = 0; steps < 5; steps++) await browser.click(`document.getElementById("forward")`);
  assert.match(await browser.evaluate(`document.getElementById("verdict").textContent`), /No longer true/);
  console.log(`    ${await browser.evaluate("state.seed.words")}: ${before}`);
});

await check("a search for a seed leaves the open run alone, and ends when a story is opened", async (browser) => {
  await browser.pick("algorithm", "raft");
  await browser.click(`document.getElementById("break")`);
  await browser.pick("bug", "OwnAckBeforeSync");
  // Every seed ends the program, as one does whose assertion fails.
  await browser.evaluate(`{ const execute = Engine.prototype.execute; Engine.prototype.execute = function (command) {
    if (command.startsWith("hunt")) throw Object.assign(new Error("an assertion failed"), { isTrap: true });
    return execute.call(this, command); }; }`);
  await browser.click(`document.getElementById("hunt")`);
  await browser.until(`document.getElementById("hunt").textContent.startsWith("Seed 3")`);
  const before = await browser.evaluate("state.t");
  await browser.evaluate("state.playing || togglePlayback()");
  await browser.until(`state.t > ${before}`);
  await browser.pick("story", "story_3_a_leader_dies");
  await browser.until(`document.getElementById("hunt").textContent === "Find a seed"`);
  assert.equal(await browser.evaluate(`document.getElementById("story").value`), "story_3_a_leader_dies");
});

await check("seven nodes run smoothly", async (browser) => {
  await browser.pick("algorithm", "raft");
  await browser.pick("count", "7");
  const framesPerSecond = await browser.evaluate(`new Promise((done) => {
    let frames = 0; const began = performance.now();
    const count = () => { frames++; performance.now() - began < 2000 ? requestAnimationFrame(count) : done(frames / 2); };
    requestAnimationFrame(count); })`);
  const readyAfterMs = await browser.evaluate("document.body.dataset.ready");
  // Printed, not checked: the figures depend on the machine as much as on the page.
  console.log(`    ${framesPerSecond} frames a second, usable after ${readyAfterMs} ms, ${(statSync(pagePath).size / 1e6).toFixed(2)} MB`);
  assert.ok(statSync(pagePath).size < 1.5e6, "the page is below 1.5 MB");
});

console.log(`\n${passedCount} passed, 0 failed`);
