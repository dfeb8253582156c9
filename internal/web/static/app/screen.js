import { html, useEffect, useRef, useState } from "../lib/core.js";
import { ActionButton } from "./form.js";
import { capitalize } from "./format.js";
import { keystrokes } from "./keystrokes.js";
import { useTask } from "./live.js";
import { openConsole } from "./terminal.js";
import { Badge, Notice, useElement } from "./ui.js";

/** @typedef {import("../lib/screen.js").RFB} RFB */

/** The seconds to wait before each attempt to reconnect. There are few, because each one is audited. */
const retryDelays = [0.5, 1, 2, 4, 8, 15, 30];
const connectTimeoutMs = 30_000;
/** A connection that lasts this long starts the retries over. */
const stableMs = 5000;
/** QEMU takes 20 ms to press and release a key, and drops keys when its queue is full. */
const keyIntervalMs = 30;
/** The close code for a viewer that has lost access or is too slow. */
const policyViolation = 1008;

/** @param {number} ms */
const delay = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * Shows a VM's display in `parent` until the connection closes.
 * @param {string} vm
 * @param {HTMLElement} parent
 * @param {AbortSignal} signal
 * @param {(rfb: RFB) => void} onConnect
 * @returns {Promise<CloseEvent>}
 */
async function show(vm, parent, signal, onConnect) {
  const { RFB } = await import("../lib/screen.js");
  signal.throwIfAborted();
  const socket = openConsole(vm, "vnc");
  const rfb = new RFB(parent, socket);
  rfb.background = "none";
  const disconnect = () => rfb.disconnect();
  const timeout = setTimeout(disconnect, connectTimeoutMs);
  signal.addEventListener("abort", disconnect);
  rfb.addEventListener("connect", () => {
    clearTimeout(timeout);
    const canvas = parent.querySelector("canvas");
    if (canvas) Object.assign(canvas, { tabIndex: 0, role: "application", ariaLabel: `Screen of ${vm}` });
    onConnect(rfb);
  });
  rfb.addEventListener("disconnect", () => {
    clearTimeout(timeout);
    signal.removeEventListener("abort", disconnect);
  });
  return new Promise((resolve) => socket.addEventListener("close", resolve));
}

/**
 * Like show, but reconnects. It reports each change of the connection, and throws when it gives up.
 * @param {string} vm
 * @param {HTMLElement} parent
 * @param {AbortSignal} signal
 * @param {(rfb?: RFB) => void} onChange
 */
async function keepShowing(vm, parent, signal, onChange) {
  for (let retries = 0; ; retries++) {
    let connectedAt = Infinity;
    const { code, reason } = await show(vm, parent, signal, (rfb) => {
      connectedAt = performance.now();
      onChange(rfb);
    });
    signal.throwIfAborted();
    if (performance.now() - connectedAt > stableMs) retries = 0;
    if (code === policyViolation || retries === retryDelays.length) {
      throw new Error(
        reason || "the connection failed; check that the VM's host is reachable, and close other viewers",
      );
    }
    onChange();
    await delay(retryDelays[retries] * 1000);
  }
}

/**
 * Returns the action that types text into the guest, which shares no clipboard with the browser.
 * @param {{ current: RFB | undefined }} connection
 * @returns {UI.DialogAction}
 */
const typeText = (connection) => ({
  label: "Type text",
  intro: "The text is sent as keystrokes. The guest must use the US keyboard layout.",
  fields: [{ name: "text", label: "Text", type: "textarea", required: true }],
  async submit({ text }, { signal }) {
    const rfb = connection.current;
    for (const [typed, keys] of keystrokes(text).entries()) {
      signal.throwIfAborted();
      if (!rfb || rfb !== connection.current) throw new Error(`the connection was lost after ${typed} characters`);
      for (const key of keys) rfb.sendKey(key, null, true);
      for (const key of keys.toReversed()) rfb.sendKey(key, null, false);
      await delay(keys.length * keyIntervalMs);
    }
  },
  // The screen cannot take the focus until the dialog is gone.
  then: () => requestAnimationFrame(() => connection.current?.focus()),
});

/**
 * Returns event handlers that call `leave` after Ctrl+]. They wait until Ctrl is released; otherwise it
 * would stay pressed in the guest.
 * @param {() => void} leave
 */
function useLeaveKey(leave) {
  const leaving = useRef(false);
  return {
    /** @param {KeyboardEvent} event */
    onKeyDownCapture(event) {
      const isBracket = event.key === "]" || event.code === "BracketRight";
      leaving.current = isBracket && event.ctrlKey && !event.altKey;
      if (leaving.current) event.stopPropagation();
    },
    /** @param {KeyboardEvent} event */
    onKeyUpCapture(event) {
      if (!leaving.current || event.ctrlKey) return;
      leaving.current = false;
      leave();
    },
  };
}

/** @param {API.VirtualMachineStatus} status */
const hasProcess = ({ state }) => state === "Running" || state === "Paused";

/**
 * Says what a screen without a connection is waiting for.
 * @param {API.VirtualMachineStatus} status
 */
function waitingFor(status) {
  if (status.state === "Unknown") return `Waiting for host ${status.host} to report on the VM`;
  if (!hasProcess(status)) return "Waiting for the VM to start";
  if (status.migration) return "Waiting for the migration";
  return `Connecting to host ${status.host}`;
}

/** @param {{ vm: string, status: API.VirtualMachineStatus }} props */
function Viewer({ vm, status }) {
  const root = useElement();
  const frame = useElement();
  const [attempt, setAttempt] = useState(0);
  const [scaled, setScaled] = useState(true);
  /** @type {UI.State<{ rfb?: RFB, failure?: string }>} */
  const [{ rfb, failure }, setState] = useState({});
  const connection = useRef(rfb);
  connection.current = rfb;

  // A start or a migration is a reason to try again at once, but not to drop a working connection.
  const process = useRef("");
  if (!rfb) process.current = hasProcess(status) ? `${status.host} ${status.startedAt}` : "";
  useTask(
    async (signal) => {
      setState({});
      if (!process.current) return;
      try {
        await keepShowing(vm, frame.current, signal, (rfb) => setState({ rfb }));
      } catch (error) {
        if (!signal.aborted) setState({ failure: error.message });
      }
    },
    [process.current, attempt],
  );
  useEffect(() => {
    if (!rfb) return;
    rfb.scaleViewport = scaled;
    const typingElsewhere = document.activeElement?.matches("input, select, textarea");
    if (!typingElsewhere) rfb.focus({ preventScroll: true });
  }, [rfb, scaled]);
  const leaveKey = useLeaveKey(() => root.current.querySelector("button")?.focus());

  function sendCtrlAltDel() {
    rfb?.sendCtrlAltDel();
    rfb?.focus();
  }
  async function toggleFullScreen() {
    if (document.fullscreenElement) await document.exitFullscreen();
    else await root.current.requestFullscreen();
    rfb?.focus();
  }
  const reconnect = html`<button onClick=${() => setAttempt(attempt + 1)}>Reconnect</button>`;
  return html`<div class="screen" ref=${root}>
    <div class="row">
      <${ActionButton} action=${typeText(connection)} disabled=${!rfb} />
      <${ActionButton} action=${{ label: "Send Ctrl+Alt+Del", run: sendCtrlAltDel }} disabled=${!rfb} />
      <button onClick=${() => setScaled(!scaled)}>${scaled ? "Actual size" : "Scale to fit"}</button>
      ${document.fullscreenEnabled && html`<button onClick=${toggleFullScreen}>Full screen</button>`}
      <span role="status">
        ${!failure && html`<${Badge} health=${rfb ? "healthy" : "progressing"}>${rfb ? "Connected" : waitingFor(status)}<//>`}
      </span>
      <span class="muted">Press Ctrl+] to move the focus out of the screen.</span>
    </div>
    ${failure && html`<${Notice} health="warning" action=${reconnect}>${capitalize(failure)}.<//>`}
    ${!rfb && status.restartRequired && html`<p class="muted">If you have just added the display, restart the VM.</p>`}
    <div class="screen-frame" ref=${frame} ...${leaveKey}></div>
  </div>`;
}

/**
 * The graphical console of a VM.
 * @param {UI.TabProps<"VirtualMachine">} props
 */
export function Screen({ target, object: { metadata, status } }) {
  if (status.hardware?.display === "none") {
    return html`<${Notice} health="warning">This VM has no display. Add one on the Hardware tab, and restart it.<//>`;
  }
  return html`<${Viewer} key=${metadata.uid} vm=${target.name} status=${status} />`;
}
