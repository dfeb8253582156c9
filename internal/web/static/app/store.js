import { useLayoutEffect, useState } from "../lib/core.js";

/** Returns a value that components share. Its hook `use` renders the caller again after each `set`. */
export function createStore(value) {
  const listeners = new Set();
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

/** The logged-in user as `{user, role, expired}`, or null. */
export const session = createStore(null);

const roles = ["view", "edit", "admin"];

/** Reports whether the user has a role. This only hides controls; the server decides. */
export const can = (role) => roles.indexOf(session.get()?.role) >= roles.indexOf(role);

export const toasts = createStore([]);

/** Shows a short message. One that is not `healthy` stays until it is dismissed. */
export function toast(text, health = "healthy") {
  const item = { text, health, dismiss: () => toasts.set(toasts.get().filter((t) => t !== item)) };
  toasts.set([...toasts.get().slice(-3), item]);
  if (health === "healthy") setTimeout(item.dismiss, 5000);
}
