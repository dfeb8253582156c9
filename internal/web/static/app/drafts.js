// Unsaved input survives navigation within the console. It is kept only in memory, since it may contain secrets.
import { useState } from "../lib/core.js";
import { withParams } from "./router.js";
import { createStore } from "./store.js";

/** @typedef {(old?: UI.Draft) => UI.Draft | undefined} Change */

/**
 * The drafts by the URL of their page.
 * @type {UI.Store<Record<string, UI.Draft>>}
 */
export const drafts = createStore({});

addEventListener("beforeunload", (event) => {
  if (Object.keys(drafts.get()).length > 0) event.preventDefault();
});

/**
 * Returns the drafts on all tabs of a page, as [URL, draft].
 * @param {string} pathname
 */
export const draftsOn = (pathname) => Object.entries(drafts.get()).filter(([url]) => url.split("?")[0] === pathname);

/** @param {string[]} urls */
export const discardDrafts = (urls) =>
  drafts.set(Object.fromEntries(Object.entries(drafts.get()).filter(([url]) => !urls.includes(url))));

/** Returns the URLs of the current creation page as a form and as YAML. */
export const creationURLs = () => [false, true].map((yaml) => withParams({ yaml }));

/**
 * Returns the draft of the current URL and a setter. `setDraft(change)` replaces the draft with
 * `change(draft)`. The draft is discarded if `change` is omitted or returns nothing.
 * @returns {[UI.Draft | undefined, (change?: Change) => void]}
 */
export function useDraft() {
  const [url] = useState(() => withParams({}));
  /** @param {Change} [change] */
  function setDraft(change) {
    const { [url]: old, ...others } = drafts.get();
    const next = change?.(old);
    const title = old?.title ?? document.querySelector("h1")?.textContent;
    drafts.set(next ? { ...others, [url]: { ...next, title } } : others);
  }
  return [drafts.use()[url], setDraft];
}
