import { html, useState } from "../lib/core.js";
import { path, withQuery } from "./api.js";
import { Field } from "./form.js";
import { capitalize } from "./format.js";
import { useTask } from "./live.js";
import { setFilters, useParams } from "./router.js";
import { Badge, Notice, useElement } from "./ui.js";

// xterm.js creates style elements and attributes, which the content security policy forbids, and its
// documentOverride option does not cover them all. Give the elements the nonce, and set the
// attributes through the CSS object model.
document.createElement = createElement;

/**
 * @param {string} tag
 * @param {ElementCreationOptions} [options]
 */
function createElement(tag, options) {
  const element = Document.prototype.createElement.call(document, tag, options);
  if (tag === "style") element.nonce = document.documentElement.dataset.nonce ?? "";
  if (tag === "span") element.setAttribute = setAttribute;
  return element;
}

/**
 * @this {HTMLElement}
 * @param {string} name
 * @param {string} value
 */
function setAttribute(name, value) {
  if (name === "style") this.style.cssText = value;
  else Element.prototype.setAttribute.call(this, name, value);
}

const modes = { name: "mode", label: "Connection", options: { tty: "Serial console", ssh: "Root shell (SSH)" } };

/**
 * @param {string} vm
 * @param {HTTP.Params<"/virtual-machines/{name}/console">["mode"]} mode
 */
export function openConsole(vm, mode) {
  const url = withQuery(path("/virtual-machines/{name}/console", vm), { mode });
  return new WebSocket(`${location.origin.replace("http", "ws")}/api/v1${url}`);
}

/** @param {CloseEvent} event */
function closeReason({ reason, wasClean }) {
  if (reason) return reason;
  if (wasClean) return "the session has ended";
  return "the connection failed; check that the VM is running and its host is reachable";
}

/**
 * The console of a VM.
 * @param {{ vm: string }} props
 */
export function Terminal({ vm }) {
  const mode = useParams().mode === "ssh" ? "ssh" : "tty";
  const parent = useElement();
  const toolbar = useElement();
  const [attempt, setAttempt] = useState(0);
  /** @type {UI.State<{ open?: boolean, closed?: string }>} */
  const [state, setState] = useState({});

  useTask(
    async (signal) => {
      setState({});
      const xterm = await import("../lib/terminal.js");
      if (signal.aborted) return;
      const terminal = new xterm.Terminal({
        fontFamily: getComputedStyle(parent.current).fontFamily,
        fontSize: 13,
        scrollback: 5000,
        theme: { background: "#101216" },
      });
      const fit = new xterm.FitAddon();
      terminal.loadAddon(fit);
      terminal.open(parent.current);
      terminal.attachCustomKeyEventHandler((event) => {
        const leave = event.ctrlKey && event.key === "]";
        if (leave) toolbar.current.querySelector("select")?.focus();
        return !leave;
      });

      const socket = openConsole(vm, mode);
      socket.binaryType = "arraybuffer";
      /** @param {string | Uint8Array<ArrayBuffer>} data */
      const write = (data) => {
        if (socket.readyState === WebSocket.OPEN) socket.send(data);
      };
      const resize = () => write(JSON.stringify({ resize: { cols: terminal.cols, rows: terminal.rows } }));
      terminal.onData((text) => write(new TextEncoder().encode(text)));
      terminal.onResize(resize);
      socket.onmessage = ({ data }) => {
        if (typeof data !== "string") terminal.write(new Uint8Array(data));
      };
      socket.onopen = () => {
        setState({ open: true });
        resize();
        terminal.focus();
      };
      socket.onclose = (event) => setState({ closed: closeReason(event) });

      const observer = new ResizeObserver(() => fit.fit());
      observer.observe(parent.current);
      signal.addEventListener("abort", () => {
        socket.onclose = null;
        socket.onmessage = null;
        socket.close();
        observer.disconnect();
        terminal.dispose();
      });
    },
    [vm, mode, attempt],
  );

  const reconnect = html`<button onClick=${() => setAttempt(attempt + 1)}>Reconnect</button>`;
  return html`
    <div class="filters" ref=${toolbar}>
      <${Field} field=${modes} value=${mode} onChange=${(mode) => setFilters({ mode: String(mode) })} />
      ${!state.closed && html`<${Badge} health=${state.open ? "healthy" : "progressing"}>${state.open ? "Connected" : "Connecting"}<//>`}
      <span class="muted">Press Ctrl+] to move the focus out of the terminal.</span>
    </div>
    ${state.closed && html`<${Notice} health="warning" action=${reconnect}>${capitalize(state.closed)}.<//>`}
    <div class="terminal-frame"><div ref=${parent}></div></div>
  `;
}
