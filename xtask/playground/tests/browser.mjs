// Headless Chromium, controlled by its DevTools protocol through two pipes, without any library.
import { spawn, spawnSync } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

const CHROMIUM_COMMANDS = [process.env.CHROMIUM, "chromium", "chromium-browser", "google-chrome", "chrome"];

function findChromium() {
  const command = CHROMIUM_COMMANDS.find((name) => name && spawnSync(name, ["--version"]).status === 0);
  if (!command) throw new Error("no Chromium here: install Debian's package `chromium`, or name one in CHROMIUM");
  return command;
}

export const sleep = (millis) => new Promise((resolve) => setTimeout(resolve, millis));

export class Browser {
  static async start({ width = 1240, height = 900, dark = false, touch = false } = {}) {
    const browser = new Browser();
    browser.profileDirectory = mkdtempSync(join(tmpdir(), "playground-"));
    const flags = [
      "--headless", "--remote-debugging-pipe", "--disable-gpu", "--disable-quic", "--no-first-run",
      "--disable-background-networking", "--disable-component-update", "--disable-sync", "--hide-scrollbars",
      `--user-data-dir=${browser.profileDirectory}`, `--window-size=${width},${height}`,
    ];
    // Chromium refuses to start as root with its sandbox.
    if (process.getuid?.() === 0) flags.push("--no-sandbox");
    // Without an address it loads a page of its own, whose requests would be recorded too.
    flags.push("about:blank");
    browser.process = spawn(findChromium(), flags, { stdio: ["ignore", "ignore", "ignore", "pipe", "pipe"] });
    browser.pendingCalls = new Map();
    browser.events = [];
    browser.lastCallId = 0;
    browser.listen();
    const { targetInfos } = await browser.send("Target.getTargets");
    const page = targetInfos.find((target) => target.type === "page");
    ({ sessionId: browser.session } = await browser.send("Target.attachToTarget", { targetId: page.targetId, flatten: true }));
    for (const domain of ["Page", "Runtime", "Network"]) await browser.send(`${domain}.enable`);
    await browser.send("Emulation.setDeviceMetricsOverride", { width, height, deviceScaleFactor: touch ? 2 : 1, mobile: touch });
    await browser.send("Emulation.setEmulatedMedia", { features: [{ name: "prefers-color-scheme", value: dark ? "dark" : "light" }] });
    return browser;
  }

  listen() {
    let text = "";
    this.process.stdio[4].on("data", (bytes) => {
      const parts = (text + bytes).split("\0");
      text = parts.pop();
      for (const part of parts) {
        const message = JSON.parse(part);
        const call = this.pendingCalls.get(message.id);
        if (!call) { this.events.push(message); continue; }
        this.pendingCalls.delete(message.id);
        message.error ? call.reject(new Error(message.error.message)) : call.resolve(message.result);
      }
    });
  }

  send(method, params = {}) {
    const id = ++this.lastCallId;
    const call = new Promise((resolve, reject) => this.pendingCalls.set(id, { resolve, reject }));
    this.process.stdio[3].write(`${JSON.stringify({ id, method, params, sessionId: this.session })}\0`);
    return call;
  }

  async open(address) {
    await this.send("Page.navigate", { url: address });
    await this.until("document.body?.dataset.ready || document.getElementById('verdict')?.hidden === false", 60_000);
  }

  async evaluate(expression) {
    const { result, exceptionDetails } = await this.send("Runtime.evaluate", { expression, awaitPromise: true, returnByValue: true });
    if (exceptionDetails) throw new Error(exceptionDetails.exception?.description ?? exceptionDetails.text);
    return result.value;
  }

  /// Waits until an expression is true.
  async until(expression, timeoutMs = 30_000) {
    const deadline = Date.now() + timeoutMs;
    for (;;) {
      const value = await this.evaluate(expression).catch(() => null);
      if (value) return value;
      if (Date.now() > deadline) throw new Error(`not within ${timeoutMs} ms: ${expression}`);
      await sleep(25);
    }
  }

  /// Clicks in the middle of the element that `elementExpression` returns, with the mouse.
  async click(elementExpression) {
    const center = await this.evaluate(`(() => { const it = ${elementExpression}; it.scrollIntoView({ block: "nearest" });
      const box = it.getBoundingClientRect(); return { x: box.x + box.width / 2, y: box.y + box.height / 2 }; })()`);
    for (const type of ["mousePressed", "mouseReleased"]) {
      await this.send("Input.dispatchMouseEvent", { type, ...center, button: "left", clickCount: 1 });
    }
  }

  async key(key, code = key) {
    const text = key.length === 1 ? { text: key } : {};
    for (const type of ["keyDown", "keyUp"]) await this.send("Input.dispatchKeyEvent", { type, key, code, windowsVirtualKeyCode: VIRTUAL_KEY_CODES[key] ?? key.toUpperCase().charCodeAt(0), ...text });
  }

  /// Selects an option with the keyboard, and leaves the list unless told to stay.
  async pick(id, value, keepsFocus = false) {
    await this.evaluate(`document.getElementById("${id}").focus()`);
    const index = await this.evaluate(`[...document.getElementById("${id}").options].findIndex((o) => o.value === "${value}")`);
    await this.key("Home");
    for (let step = 0; step < index; step++) await this.key("ArrowDown");
    const selectedValue = await this.evaluate(`document.getElementById("${id}").value`);
    if (selectedValue !== value) throw new Error(`${id} is ${selectedValue}, not ${value}`);
    if (!keepsFocus) await this.evaluate("document.activeElement.blur()");
  }

  async screenshot() {
    const { data } = await this.send("Page.captureScreenshot", { format: "png" });
    return Buffer.from(data, "base64");
  }

  async stop() {
    const exited = new Promise((resolve) => this.process.once("exit", resolve));
    await this.send("Browser.close").catch(() => {});
    await exited;
    rmSync(this.profileDirectory, { recursive: true, force: true, maxRetries: 5 });
  }
}

const VIRTUAL_KEY_CODES = { ArrowDown: 40, ArrowUp: 38, ArrowLeft: 37, ArrowRight: 39, Home: 36, End: 35, Escape: 27, " ": 32 };
