import { html, useLayoutEffect, useRef, useState } from "../lib/core.js";
import { readLines, send } from "./api.js";
import { capitalize } from "./format.js";
import { delay, useStream } from "./live.js";
import { Notice, useElement } from "./ui.js";

const maxLines = 2000;

/**
 * Yields the lines of a plain text log.
 * @param {string} url
 * @param {AbortSignal} signal
 */
async function* textLog(url, signal) {
  yield* readLines(await send("GET", url, undefined, { signal }));
}

/**
 * Follows a log. `read(url, signal)` yields batches of lines. The log is read again after a failure
 * and, if it is `endless`, after its end.
 * @template {HTTP.Route<"get">} R
 * @param {{ url: R, read?: (url: R, signal: AbortSignal) => AsyncIterable<string[]>, endless?: boolean }} props
 */
export function Log({ url, read = textLog, endless }) {
  const [lines, setLines] = useState(/** @type {string[]} */ ([]));
  /** @type {UI.State<UI.Failure | undefined>} */
  const [error, setError] = useState();
  const box = useElement();
  const atEnd = useRef(true);
  useStream(
    async (signal) => {
      setLines([]);
      while (!signal.aborted) {
        try {
          /** @type {string[]} */
          let all = [];
          for await (const batch of read(url, signal)) {
            all = [...all, ...batch.filter(Boolean)].slice(-maxLines);
            setLines(all);
            setError(undefined);
          }
          if (!endless) return;
        } catch (error) {
          if (!signal.aborted) setError(error);
          if (error.status === 410) return;
        }
        await delay(3000, signal);
      }
    },
    [url],
  );
  // Keep the newest line in view, unless the user has scrolled up.
  useLayoutEffect(() => {
    if (atEnd.current) box.current.scrollTop = box.current.scrollHeight;
  }, [lines]);
  function onScroll() {
    if (!box.current) return; // The browser can deliver the event after the log has been closed.
    const { scrollHeight, scrollTop, clientHeight } = box.current;
    atEnd.current = scrollHeight - scrollTop - clientHeight < 24;
  }
  return html`
    ${error && html`<${Notice} health="warning">${error.status ? capitalize(error.message) : "The log was interrupted. Reconnecting…"}<//>`}
    <pre class="log" role="log" aria-label="Log" tabindex="0" ref=${box} onScroll=${onScroll}>
${lines.join("\n") || "No output yet."}</pre>
  `;
}
