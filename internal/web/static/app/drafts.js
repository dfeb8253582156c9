// Unsaved input survives navigation within the console. It is kept only in memory, since it may contain secrets.
import { useState } from "../lib/core.js";
import { withParams } from "./router.js";
import { createStore } from "./store.js";

/** The drafts by the URL of their page. Each has a `title` and `values`; an editor's also has `text` and `base`. */
export const drafts = createStore({});

addEventListener("beforeunload", (event) => Object.keys(drafts.get()).length > 0 && event.preventDefault());

const isOn = (pathname, url) => url.split("?")[0] === pathname;

/** Returns the drafts on all tabs of a page. */
export const draftsOn = (pathname) =>
  Object.entries(drafts.get()).flatMap(([url, d]) => (isOn(pathname, url) ? d : []));

/** Discards the drafts on all tabs of a page. */
export const discardDrafts = (pathname) =>
  drafts.set(Object.fromEntries(Object.entries(drafts.get()).filter(([url]) => !isOn(pathname, url))));

/** Returns the draft of the current URL, and a function that sets it to `change(draft)` or, without one, discards it. */
export function useDraft() {
  const [url] = useState(() => withParams({}));
  function setDraft(change) {
    const { [url]: old, ...others } = drafts.get();
    const next = change?.(old);
    const title = old?.title ?? document.querySelector("h1")?.textContent;
    drafts.set(next ? { ...others, [url]: { ...next, title } } : others);
  }
  return [drafts.use()[url], setDraft];
}
