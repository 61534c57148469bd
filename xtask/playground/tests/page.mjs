// End-to-end test of the playground: `node page.mjs PAGE [COMMAND…]`, where the command plays a scenario file
// (`cargo xtask scenario`). Ends with status 0 when everything passes.
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdtempSync, rmSync, statSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { pathToFileURL } from "node:url";
import { Browser } from "./browser.mjs";

const [page, ...player] = process.argv.slice(2);
const address = pathToFileURL(resolve(page)).href;
const button = (text) => `[...document.querySelectorAll("button")].find((b) => b.textContent.trim() === ${JSON.stringify(text)})`;
const node = (name) => `document.querySelector('.node[data-node="${name}"]')`;
let passed = 0;

async function check(name, what) {
  const browser = await Browser.start();
  try {
    await browser.open(address);
    await what(browser);
    const broken = browser.heard.filter((message) => message.method === "Runtime.exceptionThrown");
    assert.deepEqual(broken.map((message) => message.params.exceptionDetails.exception?.description), []);
    const asked = browser.heard.filter((message) => message.method === "Network.requestWillBeSent").map((message) => message.params.request.url);
    assert.ok(asked.every((url) => /^(file|data|blob):/.test(url)), `requests left the page: ${asked}`);
    passed++;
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
  const folder = mkdtempSync(join(tmpdir(), "playground-"));
  const file = join(folder, "clicked.txt");
  writeFileSync(file, text);
  const [program, ...words] = player;
  const { status, stdout, stderr } = spawnSync(program, [...words, file], { encoding: "utf8", maxBuffer: 1 << 28 });
  rmSync(folder, { recursive: true });
  assert.equal(status, 0, stdout.slice(-2000) + stderr.slice(-2000));
  for (const transcript of transcripts) {
    assert.ok(stdout.includes(transcript.trim()), "the events differ");
    console.log(`    ${transcript.trim().split("\n").length} lines of events are the same`);
  }
}

/// Real-time speed.
async function hurry(browser) {
  await browser.ask(`document.getElementById("speed").focus()`);
  await browser.key("End");
  await browser.ask("document.activeElement.blur()");
}

await check("every story is told to its end", async (browser) => {
  const stories = await browser.ask(`[...document.getElementById("story").options].map((o) => o.value).filter(Boolean)`);
  assert.ok(stories.length >= 9, `${stories.length} stories`);
  for (const story of stories) {
    await browser.pick("story", story);
    const [, count] = (await browser.until(`document.getElementById("chapter").textContent`)).split(" of ").map(Number);
    const captions = new Set();
    for (let clicks = 0; ; clicks++) {
      captions.add(await browser.ask(`document.getElementById("caption").textContent`));
      if (await browser.ask(`document.getElementById("next").textContent === "Again"`)) break;
      assert.ok(clicks < 4 * count, `${story} does not end`);
      await browser.click(`document.getElementById("next")`);
    }
    assert.equal(captions.size, count, `${story}: each chapter has its caption`);
    const verdict = await browser.ask(`!document.getElementById("verdict").hidden && document.getElementById("verdict").textContent`);
    if (story.includes("divides")) assert.match(verdict, /same decision.*AC1/);
    else assert.equal(verdict, false, story);
    console.log(`    ${story}: ${count} chapters`);
  }
});

/// Evaluates `expression` at the end of each chapter of a story, where the page waits for the reader.
async function atEachCaption(browser, story, expression) {
  await browser.pick("story", story);
  return browser.ask(`play(false); state.chapters.map((chapter, index) => {
    Object.assign(state, { chapter: index, t: chapter.end });
    show();
    return ${expression};
  })`);
}

await check("at each caption, every run has played that chapter and nothing of the next", async (browser) => {
  for (const story of await browser.ask("STORIES.map((story) => story.name)")) {
    const chapters = await atEachCaption(browser, story, `state.views.map(({ recording, diagram }) => ({
      shown: recording.count(state.t),
      played: recording.chapters()[index + 1]?.first ?? recording.events.length,
      drawn: recording.events.filter(({ t, what }) => MARKED.test(what) && t >= diagram.range[0] && t <= diagram.range[1]).length,
    }))`);
    for (const [index, runs] of chapters.entries()) {
      for (const { shown, played, drawn } of runs) {
        assert.equal(shown, played, `${story}, chapter ${index + 1}`);
        assert.ok(drawn > 0, `${story}, chapter ${index + 1}: the diagram is empty`);
      }
    }
  }
});

await check("the dying coordinator is down on both sides until it restarts", async (browser) => {
  const pictures = await atEachCaption(browser, "story_6_the_coordinator_dies", `state.views.map(({ host }) => {
    const card = (name) => host.querySelector('.node[data-node="' + name + '"]');
    return (card("a").classList.contains("down") ? "a down, b " : "a up, b ") + card("b").querySelector(".cell text").textContent;
  })`);
  assert.deepEqual(pictures, [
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
  await hurry(browser);
  await browser.pick("algorithm", "raft");
  await browser.until(`document.querySelector(".node.leads")`);
  const leader = await browser.ask(`document.querySelector(".node.leads").dataset.node`);
  await browser.click(node(leader));
  await browser.click(button("Propose X"));
  await browser.until(`document.querySelectorAll(".cell.good").length >= 5`);
  await browser.click(button("Power loss"));
  await browser.until(`document.querySelector(".node.leads:not(.down)") && document.querySelector(".node.down")`);
  await browser.click(node(leader));
  await browser.click(button("Restart"));
  await browser.until(`!document.querySelector(".node.down")`);
  await browser.click(`document.getElementById("play")`);
  const transcript = await browser.ask(`engine.ask("transcript r0")`);
  const events = await browser.ask(`state.recordings[0].events.length`);
  assert.ok(transcript.includes("X") && events > 50);
  if (player.length) replay(await browser.ask("file()"), [transcript]);
});

await check("two runs with different steps are saved as one file", async (browser) => {
  await hurry(browser);
  await browser.pick("algorithm", "raft");
  await browser.pick("beside", "paxos");
  await browser.until(`document.querySelector(".node.leads")`);
  await browser.ask("play(false); show()");
  await browser.until(`document.querySelector("#waiting button") || (forward(), false)`);
  await browser.click(`document.querySelector("#waiting button")`);
  await browser.click(button("Hold"));
  const text = await browser.ask("file()");
  assert.match(text, /^algorithm raft paxos\non raft nodes 5\n/);
  assert.match(text, /^on raft hold message \d+$/m);
  assert.match(text, /^on paxos nodes 5$/m);
  assert.doesNotMatch(text, /^on paxos hold/m);
  const transcripts = await browser.ask(`["r0", "r1"].map((run) => engine.ask("transcript " + run))`);
  if (player.length) replay(text, transcripts);
});

await check("a node without power has on its disk what was synced", async (browser) => {
  await hurry(browser);
  await browser.pick("algorithm", "raft");
  const leader = await browser.until(`document.querySelector(".node.leads")?.dataset.node`);
  await browser.ask("play(false); show()");
  const cells = () => browser.ask(`[...${node(leader)}.querySelectorAll(".cell text")].map((cell) => cell.textContent)`);
  await browser.click(node(leader));
  await browser.click(button("Slow disk"));
  await browser.click(button("Propose X"));
  assert.ok((await cells()).includes("X"));
  assert.ok(await browser.ask(`document.querySelector(".node.leads .cell.soft")`) !== null, "it is on its way to the disk");
  await browser.click(button("Power loss"));
  await browser.until(`document.querySelector(".node.down")`);
  assert.ok(!(await cells()).includes("X"), "X was lost");
  assert.equal(await browser.ask(`document.querySelectorAll(".node.down .cell.soft").length`), 0);
});

await check("after a property is broken a run can be changed from an earlier moment", async (browser) => {
  await hurry(browser);
  await browser.pick("story", "story_7_a_partition_divides");
  const isLast = "state.chapter === state.chapters.length - 1";
  while (!await browser.ask(isLast)) await browser.click(`document.getElementById("next")`);
  await browser.until("state.t > state.chapters.at(-1).begin + 1");
  await browser.ask("play(false); show()");
  await browser.click(node("b"));
  await browser.click(button("Repair links"));
  const lines = await browser.ask("state.recordings[0].lines.map(([text]) => text)");
  assert.ok(lines.includes("mend b-*"), lines.slice(-3).join("; "));
});

await check("a story's own algorithm can be broken, and looking at its bugs changes nothing", async (browser) => {
  await browser.pick("story", "story_3_a_leader_dies");
  await browser.ask("globalThis.before = state.recordings[0]");
  const toggle = () => browser.click(`document.getElementById("break")`);
  for (let times = 0; times < 3; times++) await toggle();
  assert.ok(await browser.ask("state.recordings[0] === before && state.chapters !== null"), "the story goes on");
  await browser.pick("bug", "OwnAckBeforeSync");
  await browser.until(`document.querySelectorAll(".node").length === 5`);
  assert.equal(await browser.ask(`document.getElementById("verdict").hidden`), true);
  // A script that cannot be played says why.
  await browser.ask(`open(["raft"], ["nodes 3 planted=Nothing"]); show()`);
  assert.match(await browser.ask(`document.getElementById("verdict").textContent`), /^Line 1: `Nothing` is not a planted bug/);
});

await check("a link opens its run and its story, and a damaged one says so", async (browser) => {
  await browser.pick("story", "story_3_a_leader_dies");
  await browser.click(`document.getElementById("next")`);
  const told = `["caption", "chapter", "story"].map((id) => document.getElementById(id).value ?? document.getElementById(id).textContent)`;
  await browser.ask("play(false); show()");
  const before = await browser.ask(told);
  await browser.click(`document.getElementById("share")`);
  const link = await browser.until("location.hash.length > 100 && location.href");
  assert.deepEqual(await browser.ask(told), before);
  const hasStory = `document.querySelectorAll(".node").length === 5 && !document.getElementById("telling").hidden`;
  // Once in the open page, once in a new one.
  for (const open of [() => browser.ask(`location.hash = "abc"`), () => reopen(browser, `${address}#abc`)]) {
    await open();
    await browser.until(`document.getElementById("verdict").textContent.startsWith("This link is incomplete")`);
    assert.ok(await browser.ask(hasStory), "the first story is there");
  }
  await reopen(browser, link);
  assert.deepEqual(await browser.ask(told), before);
});

await check("a run with more nodes than the page offers names them all, and leads back to a free one", async (browser) => {
  for (const nodes of [9, 15]) {
    await browser.ask(`openSeed("raft", "seed=7 nodes=${nodes} operations=20")`);
    assert.equal(await browser.ask(`document.querySelectorAll(".node").length`), nodes);
    for (const part of ["outerHTML", "innerText"]) assert.doesNotMatch(await browser.ask(`document.getElementById("stages").${part}`), /undefined/);
    const last = "abcdefghijklmno"[nodes - 1];
    await browser.key(last);
    assert.match(await browser.ask(`document.getElementById("what").textContent`), new RegExp(`^Node ${last}: `));
    assert.equal(await browser.ask(`document.getElementById("count").value`), String(nodes));
    await browser.pick("algorithm", "multipaxos");
    assert.equal(await browser.ask(`document.getElementById("verdict").hidden`), true);
    assert.equal(await browser.ask(`document.querySelectorAll(".node").length`), nodes);
  }
});

await check("while a story plays, screen readers hear its captions alone", async (browser) => {
  await browser.ask(`{ globalThis.heard = new Set();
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
  assert.deepEqual(await browser.ask("[...heard].filter((id) => id !== 'verdict')"), ["caption"]);
});

await check("keys work after a control was used", async (browser) => {
  const moment = () => browser.ask("state.t");
  await browser.pick("story", "story_3_a_leader_dies", true);
  let before = await moment();
  await browser.key("ArrowRight");
  assert.equal(await browser.ask(`document.getElementById("story").value`), "story_3_a_leader_dies");
  assert.ok(await moment() > before, "one event forward");
  await browser.click(`document.getElementById("back")`);
  before = await moment();
  await browser.key("ArrowRight");
  assert.ok(await moment() > before, "one event forward");
  await browser.key(" ");
  assert.equal(await browser.ask("state.playing"), true);
  await browser.key("b");
  assert.equal(await browser.ask("state.selection.node"), 2);
  await browser.ask(`document.querySelector(".reach").focus()`);
  await browser.key("Enter");
  assert.match(await browser.ask(`document.getElementById("what").textContent`), /^The link between a and b/);
});

await check("the page finds a seed that shows a planted bug", async (browser) => {
  await browser.pick("algorithm", "raft");
  await browser.click(`document.getElementById("break")`);
  await browser.pick("bug", "OwnAckBeforeSync");
  await browser.click(`document.getElementById("hunt")`);
  const before = await browser.until(`!document.getElementById("verdict").hidden && document.getElementById("verdict").textContent`, 120_000);
  assert.match(before, /next event breaks a property.*Ongaro/);
  for (let steps = 0; steps < 5; steps++) await browser.click(`document.getElementById("forward")`);
  assert.match(await browser.ask(`document.getElementById("verdict").textContent`), /No longer true/);
  console.log(`    ${await browser.ask("state.seed.words")}: ${before}`);
});

await check("a search for a seed leaves the open run alone, and ends when a story is opened", async (browser) => {
  await browser.pick("algorithm", "raft");
  await browser.click(`document.getElementById("break")`);
  await browser.pick("bug", "OwnAckBeforeSync");
  // Every seed ends the program, as one does whose assertion fails.
  await browser.ask(`{ const ask = Engine.prototype.ask; Engine.prototype.ask = function (question) {
    if (question.startsWith("hunt")) throw Object.assign(new Error("an assertion failed"), { fell: true });
    return ask.call(this, question); }; }`);
  await browser.click(`document.getElementById("hunt")`);
  await browser.until(`document.getElementById("hunt").textContent.startsWith("Seed 3")`);
  const before = await browser.ask("state.t");
  await browser.ask("state.playing || toggle()");
  await browser.until(`state.t > ${before}`);
  await browser.pick("story", "story_3_a_leader_dies");
  await browser.until(`document.getElementById("hunt").textContent === "Find a seed"`);
  assert.equal(await browser.ask(`document.getElementById("story").value`), "story_3_a_leader_dies");
});

await check("seven nodes run smoothly", async (browser) => {
  await browser.pick("algorithm", "raft");
  await browser.pick("count", "7");
  const frames = await browser.ask(`new Promise((done) => {
    let frames = 0; const began = performance.now();
    const count = () => { frames++; performance.now() - began < 2000 ? requestAnimationFrame(count) : done(frames / 2); };
    requestAnimationFrame(count); })`);
  const ready = await browser.ask("document.body.dataset.ready");
  // Printed, not checked: the figures depend on the machine as much as on the page.
  console.log(`    ${frames} frames a second, usable after ${ready} ms, ${(statSync(page).size / 1e6).toFixed(2)} MB`);
  assert.ok(statSync(page).size < 1.5e6, "the page is below 1.5 MB");
});

console.log(`\n${passed} passed, 0 failed`);
