import { createStore } from "./store.js";

/** The current URL. */
export const route = createStore(new URL(location.href));

/**
 * @param {string} url
 * @param {{ replace?: boolean }} [options]
 */
export function navigate(url, { replace } = {}) {
  if (replace) history.replaceState(null, "", url);
  else history.pushState(null, "", url);
  route.set(new URL(location.href));
}

/** Returns the query parameters of the current URL as an object. */
export const useParams = () => Object.fromEntries(route.use().searchParams);

/**
 * Returns the current URL with some parameters changed. An empty value removes a parameter.
 * @param {Record<string, HTTP.ParamValue>} params
 */
export function withParams(params) {
  const url = new URL(route.get());
  for (const [name, value] of Object.entries(params)) {
    if (value) url.searchParams.set(name, String(value));
    else url.searchParams.delete(name);
  }
  return url.pathname + url.search;
}

/**
 * Changes filters without a history entry, and returns to the first page.
 * @param {Record<string, string>} params
 */
export const setFilters = (params) => navigate(withParams({ ...params, page: "" }), { replace: true });

addEventListener("popstate", () => route.set(new URL(location.href)));
addEventListener("click", (event) => {
  if (!(event.target instanceof Element)) return;
  const href = event.target.closest("a")?.getAttribute("href") ?? "";
  const modified = event.ctrlKey || event.metaKey || event.shiftKey || event.altKey;
  const isConsolePage = /^\/(ui\/|docs|\?|$)/.test(href);
  if (isConsolePage && !modified && !event.defaultPrevented) {
    event.preventDefault();
    navigate(href);
  }
});
