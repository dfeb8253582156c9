import { useLayoutEffect, useState } from "../lib/core.js";

/**
 * Returns a value that components share.
 * @template T
 * @param {T} value
 */
export function createStore(value) {
  /** @type {Set<(value: T) => void>} */
  const listeners = new Set();
  /** @type {UI.Store<T>} */
  const store = {
    get: () => value,
    set(next) {
      value = next;
      for (const listener of [...listeners]) listener(value);
    },
    subscribe(listener) {
      listeners.add(listener);
      return () => listeners.delete(listener);
    },
    use() {
      const [, setValue] = useState(value);
      useLayoutEffect(() => store.subscribe(setValue), []);
      return value;
    },
  };
  return store;
}

/** The logged-in user. */
export const session = createStore(/** @type {UI.Session | null} */ (null));

const roles = ["view", "edit", "admin"];

/**
 * Reports whether the user has a role. This only hides controls; the server decides.
 * @param {UI.Role} [role]
 */
export const can = (role = "view") => roles.indexOf(session.get()?.role ?? "") >= roles.indexOf(role);

/** @typedef {{ text: string, health: UI.Health, dismiss(): void }} Toast */

export const toasts = createStore(/** @type {Toast[]} */ ([]));

/**
 * Shows a short message. One that is not `healthy` stays until it is dismissed.
 * @param {string} text
 * @param {UI.Health} [health]
 */
export function toast(text, health = "healthy") {
  /** @type {Toast} */
  const item = { text, health, dismiss: () => toasts.set(toasts.get().filter((t) => t !== item)) };
  toasts.set([...toasts.get().slice(-3), item]);
  if (health === "healthy") setTimeout(item.dismiss, 5000);
}
