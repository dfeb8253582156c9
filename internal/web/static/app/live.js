// One stream from the server signals that something has changed, and each visible query then runs again.
import { useEffect, useState } from "../lib/core.js";
import { api, readLines, send } from "./api.js";
import { createStore } from "./store.js";

/** @typedef {{ online: boolean, changed?: boolean }} Update */

const minCooldownMs = 400;
const maxCooldownMs = 3000;
const reconnectMs = 2000;
const silenceMs = 15000; // three heartbeats

/** Whether the data is live. */
export const connected = createStore(true);
/** The number of queries that have been waiting for the server for a long time. */
export const overdue = createStore(0);
/** Holds no value. Setting it only notifies the queries that subscribe to it. */
const changes = createStore(undefined);

/** Runs all queries again. */
export const refresh = () => changes.set(undefined);

/**
 * Resolves after a delay, or once the signal is aborted.
 * @param {number} ms
 * @param {AbortSignal} signal
 * @returns {Promise<void>}
 */
export function delay(ms, signal) {
  return new Promise((resolve) => {
    const done = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", done);
      resolve();
    };
    const timer = setTimeout(done, ms);
    signal.addEventListener("abort", done);
  });
}

const visible = createStore(!document.hidden);
document.addEventListener("visibilitychange", () => visible.set(!document.hidden));

/**
 * Runs `task(signal)` while the component is mounted, and again whenever the dependencies change.
 * @param {(signal: AbortSignal) => void} task
 * @param {unknown[]} deps
 */
export function useTask(task, deps) {
  useEffect(() => {
    const controller = new AbortController();
    task(controller.signal);
    return () => controller.abort();
  }, deps);
}

/**
 * Like useTask, but stops while the tab is hidden: over HTTP/1.1, all tabs share six connections.
 * @param {(signal: AbortSignal) => void} task
 * @param {unknown[]} deps
 */
export function useStream(task, deps) {
  const shown = visible.use();
  useTask(
    (signal) => {
      if (shown) task(signal);
    },
    [shown, ...deps],
  );
}

/**
 * Calls `report` for each line of the server's stream, and on each disconnection.
 * @param {AbortSignal} signal
 * @param {(update: Update) => void} report
 */
async function follow(signal, report) {
  while (!signal.aborted) {
    const silence = new AbortController();
    const watchdog = createWatchdog(() => silence.abort());
    try {
      const options = { signal: AbortSignal.any([signal, silence.signal]) };
      const response = await send("GET", "/summaries/events", undefined, options);
      report({ online: true, changed: true });
      for await (const lines of readLines(response)) {
        watchdog.reset();
        // Empty lines are heartbeats.
        report({ online: true, changed: lines.some(Boolean) });
      }
    } catch {
      // A failure is handled like the normal end of the stream: report it and reconnect.
    }
    watchdog.stop();
    if (!signal.aborted) report({ online: false });
    await delay(reconnectMs, signal);
  }
}

/**
 * Calls `expire` unless it is reset within `silenceMs`.
 * @param {() => void} expire
 */
function createWatchdog(expire) {
  let timer = setTimeout(expire, silenceMs);
  const stop = () => clearTimeout(timer);
  function reset() {
    stop();
    timer = setTimeout(expire, silenceMs);
  }
  return { stop, reset };
}

/**
 * Follows the server's changes while `enabled`. To save connections, one visible tab does so for all.
 * @param {boolean} enabled
 */
export function useLiveUpdates(enabled) {
  useStream(
    async (signal) => {
      if (!enabled) return;
      const watchdog = createWatchdog(() => connected.set(false));
      const tabs = new BroadcastChannel("changes");
      signal.addEventListener("abort", () => {
        watchdog.stop();
        tabs.close();
      });
      /** @param {Update} update */
      function receive({ online, changed }) {
        watchdog.reset();
        const reconnected = online && !connected.get();
        if (changed || reconnected) refresh();
        connected.set(online);
      }
      tabs.onmessage = (event) => receive(event.data);
      /** @param {Update} update */
      function broadcast(update) {
        if (signal.aborted) return;
        receive(update);
        tabs.postMessage(update);
      }
      const lead = () => follow(signal, broadcast);
      // Locks exist only in secure contexts. Elsewhere, each tab has its own stream.
      if (!navigator.locks) return lead();
      // Aborting the signal rejects a request that is still waiting for the lock.
      await navigator.locks.request("changes", { signal }, lead).catch(() => {});
    },
    [enabled],
  );
}

/**
 * Gets a URL, and keeps the result current. A null URL loads nothing.
 * @template {HTTP.Route<"get">} R
 * @param {R | null} url
 * @param {UI.QueryOptions} [options]
 * @returns {UI.Query<HTTP.Result<"get", R>>}
 */
export const useQuery = (url, options) => useLoader(url, api.get, options);

/**
 * Like useQuery, but gets the data from `load(key)`. The key identifies the data.
 * @template {string} Key
 * @template T
 * @param {Key | null} key
 * @param {(key: Key) => Promise<T>} load
 * @param {UI.QueryOptions} [options]
 * @returns {UI.Query<T>}
 */
export function useLoader(key, load, { poll, keep } = {}) {
  /** @type {UI.State<UI.Query<T> & { key?: Key }>} */
  const [state, setState] = useState({});
  useStream(
    async (signal) => {
      /** @type {AbortController | undefined} Aborted on a change, to end the wait for the next load. */
      let wake;
      const unsubscribe = changes.subscribe(() => wake?.abort());
      signal.addEventListener("abort", unsubscribe);
      while (key && !signal.aborted) {
        wake = new AbortController();
        const started = performance.now();
        let reloadMs = poll ?? 60000; // Reload even without an event, to keep relative times current.
        let late = false;
        const watchdog = createWatchdog(() => {
          late = true;
          overdue.set(overdue.get() + 1);
        });
        try {
          const data = await load(key);
          if (!signal.aborted) setState({ key, data });
        } catch (error) {
          const transient = !error.status || error.status >= 500 || [401, 429].includes(error.status);
          if (transient) reloadMs = Math.min(reloadMs, 5000);
          if (!signal.aborted) {
            setState((old) => {
              const keepData = transient && old.key === key;
              return { key, error, data: keepData ? old.data : undefined };
            });
          }
        }
        watchdog.stop();
        if (late) overdue.set(overdue.get() - 1);
        // A slow query is repeated less often.
        const elapsedMs = performance.now() - started;
        const cooldownMs = Math.min(2 * elapsedMs, maxCooldownMs);
        await delay(Math.max(minCooldownMs, cooldownMs), signal);
        if (!wake.signal.aborted && !signal.aborted) await delay(reloadMs, AbortSignal.any([signal, wake.signal]));
      }
    },
    [key, poll],
  );
  return state.key === key || keep ? state : {};
}
