"use strict";
// The WebAssembly program of this page: takes commands as text, returns JSON.

class Engine {
  static async load(base64Gzip) {
    const bytes = Uint8Array.from(atob(base64Gzip), (c) => c.charCodeAt(0));
    const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream("gzip"));
    const module = await WebAssembly.compile(await new Response(stream).arrayBuffer());
    const engine = new Engine(module);
    await engine.instantiate();
    return engine;
  }

  constructor(module) { this.module = module; }

  async instantiate() { this.exports = (await WebAssembly.instantiate(this.module, {})).exports; }

  readResponse(length) {
    const bytes = new Uint8Array(this.exports.memory.buffer, this.exports.response_address(), length);
    return new TextDecoder().decode(bytes);
  }

  /// Throws an `Error` with a message for users. If it has `isTrap`, the program has ended: call `instantiate` again.
  execute(command) {
    const bytes = new TextEncoder().encode(command);
    const commandAddress = this.exports.reserve_command_buffer(bytes.length);
    new Uint8Array(this.exports.memory.buffer, commandAddress, bytes.length).set(bytes);
    let length;
    try {
      length = this.exports.execute_command();
    } catch (trap) {
      const error = new Error(this.readResponse(this.exports.take_panic_message()) || String(trap));
      error.isTrap = true;
      throw error;
    }
    const response = JSON.parse(this.readResponse(length));
    if (response && response.error) throw new Error(response.error);
    return response;
  }
}
