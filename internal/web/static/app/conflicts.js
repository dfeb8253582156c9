// Keeps a change from overwriting someone else's.
import { api, ApiError } from "./api.js";
import { objectPath } from "./kinds.js";

/** The object was changed by someone else. `diff` has its text `before` and `after` that change. */
export class ConflictError extends ApiError {
  constructor(before, after) {
    super(409, "Nothing was saved, because someone else has changed this in the meantime.");
    this.diff = { before, after };
  }
}

/**
 * Calls `write` with the latest version of an object, and again if that version is replaced before
 * the write. Status updates also replace it, so that alone is not a conflict.
 */
export async function withLatest(target, write) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await write(await api.get(objectPath(target)));
    } catch (error) {
      if (error instanceof ConflictError || ![409, 412].includes(error.status) || attempt === 3) throw error;
    }
  }
}

/**
 * Returns the submit function of a form that is based on `object`. It calls `write(latest, values)`,
 * unless `conflicts(seen, latest, values)`. In that case it throws a ConflictError with the texts that
 * `format` returns, and the next submission is compared with the version that this error showed.
 */
export function unlessChanged(target, object, { format, conflicts = (a, b) => format(a) !== format(b), write }) {
  let seen = object;
  return (values) =>
    withLatest(target, (latest) => {
      if (!conflicts(seen, latest, values)) return write(latest, values);
      const error = new ConflictError(format(seen), format(latest));
      seen = latest;
      throw error;
    });
}

/** Returns `base` with null wherever `mine` differs, so that rebase treats any later value there as a change. */
export function markChanged(base, mine) {
  if (typeof mine !== "object") return mine === base ? base : null;
  return Object.fromEntries(Object.keys(mine).map((key) => [key, markChanged(base?.[key], mine[key])]));
}

/** Applies the changes from `base` to `mine` to `theirs`. Objects are merged by key. */
export function rebase(base, mine, theirs) {
  if (typeof mine !== "object") return mine === base ? theirs : mine;
  return Object.fromEntries(
    Object.keys({ ...theirs, ...mine }).map((k) => [k, rebase(base?.[k], mine[k], theirs?.[k])]),
  );
}
