// One stream from the server signals that something has changed, and each visible query then runs again.
import { useEffect, useState } from "../lib/core.js";
import { api, readLines, send } from "./api.js";
import { createStore } from "./store.js";

const minRefreshMs = 400;
const reconnectMs = 2000;
const silenceMs = 15000; // three heartbeats

/** Whether the data is live. */
export const connected = createStore(true);
const changes = createStore();

/** Runs all queries again. */
export const refresh = () => changes.set();

/** Resolves after a delay, or once the signal is aborted. */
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

/** Runs `task(signal)` while the component is mounted, and again whenever the dependencies change. */
export function useTask(task, deps) {
  useEffect(() => {
    const controller = new AbortController();
    task(controller.signal);
    return () => controller.abort();
  }, deps);
}

/** Like useTask, but stops while the tab is hidden: over HTTP/1.1, all tabs share six connections. */
export function useStream(task, deps) {
  const shown = visible.use();
  useTask((signal) => shown && task(signal), [shown, ...deps]);
}

/** Follows the server's changes while `enabled`. */
export function useLiveUpdates(enabled) {
  useStream(
    async (signal) => {
      while (enabled && !signal.aborted) {
        const silence = new AbortController();
        let timer;
        const expectData = () => {
          clearTimeout(timer);
          timer = setTimeout(() => silence.abort(), silenceMs);
        };
        try {
          expectData();
          const options = { signal: AbortSignal.any([signal, silence.signal]) };
          const response = await send("GET", "/summaries/events", undefined, options);
          connected.set(true);
          refresh();
          for await (const lines of readLines(response)) {
            expectData();
            if (lines.some(Boolean)) refresh();
          }
        } catch {
          // Every end of the stream is handled below.
        }
        clearTimeout(timer);
        if (!signal.aborted) connected.set(false);
        await delay(reconnectMs, signal);
      }
    },
    [enabled],
  );
}

/**
 * Loads data and keeps it current. Returns `{data, error}`.
 *
 * `key` is the path to GET, or null to load nothing. With `load`, it only identifies the data.
 * `poll` is an interval in milliseconds for data that changes without an event. `keep` returns the
 * previous key's data until the new data arrives.
 */
export function useQuery(key, { load = api.get, poll, keep } = {}) {
  const [state, setState] = useState({});
  useStream(
    async (signal) => {
      let wake;
      signal.addEventListener(
        "abort",
        changes.subscribe(() => wake?.abort()),
      );
      while (key && !signal.aborted) {
        wake = new AbortController();
        const started = performance.now();
        let next = poll ?? 60000; // relative times also change
        try {
          const data = await load(key);
          if (!signal.aborted) setState({ key, data });
        } catch (error) {
          const transient = !error.status || error.status >= 500 || [401, 429].includes(error.status);
          if (transient) next = Math.min(next, 5000);
          if (!signal.aborted)
            setState((old) => ({ key, error, data: transient && old.key === key ? old.data : undefined }));
        }
        // A slow query is repeated less often.
        await delay(Math.max(minRefreshMs, 2 * Math.min(performance.now() - started, 1500)), signal);
        if (!wake.signal.aborted && !signal.aborted) await delay(next, AbortSignal.any([signal, wake.signal]));
      }
    },
    [key, poll],
  );
  return state.key === key || keep ? state : {};
}
