import { Scalar, stringify } from "../lib/core.js";

/**
 * In a block scalar, the YAML library drops the spaces of a whitespace-only line. Quote such strings instead.
 * @param {unknown} _
 * @param {unknown} value
 */
const quoteBlankLines = (_, value) =>
  typeof value === "string" && /^[ \t]+$/m.test(value)
    ? Object.assign(new Scalar(value), { type: Scalar.QUOTE_DOUBLE })
    : value;

/** @param {unknown} value */
export const toYAML = (value) =>
  stringify(value, quoteBlankLines, {
    lineWidth: 0,
    aliasDuplicateObjects: false,
    compat: "yaml-1.1",
    doubleQuotedAsJSON: true,
  });

/**
 * Reports whether two values have the same JSON encoding.
 * @param {unknown} a
 * @param {unknown} b
 */
export const same = (a, b) => JSON.stringify(a) === JSON.stringify(b);

/** Capitalizes a sentence, unless it starts with an identifier. */
export const capitalize = (text = "") => text.replace(/^[a-z](?=[a-z']*( |$))/, (c) => c.toUpperCase());

const acronyms = /\b(api|ca|cni|cpus?|id|ip|mac|qemu|ssh|url|uuid|vip|vms?)\b/g;

/** Converts an identifier such as "HostUnreachable", "in_sync" or "VMSnapshot" to lowercase words. */
export function words(name = "") {
  return name
    .replace(/([a-z0-9])([A-Z])|([A-Z])([A-Z][a-z]{2})/g, "$1$3 $2$4")
    .replace(/[-_]/g, " ")
    .toLowerCase()
    .replace(acronyms, (word) => word.toUpperCase().replace(/S$/, "s"));
}

/** @param {string} [name] */
export const label = (name) => capitalize(words(name));

/**
 * @param {number} n
 * @param {string} noun
 */
export const count = (n, noun) => `${n.toLocaleString("en")} ${noun}${n === 1 ? "" : "s"}`;

/**
 * Formats a number with fewer decimals the larger it is.
 * @param {number} n
 */
export function number(n) {
  let decimals = 0;
  if (n < 10) decimals = 2;
  else if (n < 100) decimals = 1;
  return n.toLocaleString("en", { maximumFractionDigits: decimals });
}

export function bytes(n = 0) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const i = Math.min(Math.max(0, Math.floor(Math.log2(n) / 10)), units.length - 1);
  return `${number(n / 1024 ** i)} ${units[i]}`;
}

export const mebibytes = (n = 0) => bytes(n * 2 ** 20);

export const cpus = (millicores = 0) => `${number(millicores / 1000)} CPU`;

const timeUnits = [
  { size: 86400, unit: "d" },
  { size: 3600, unit: "h" },
  { size: 60, unit: "m" },
];

/** @param {number} seconds */
export function duration(seconds) {
  const { size, unit } = timeUnits.find(({ size }) => seconds >= 1.5 * size) ?? { size: 1, unit: "s" };
  return `${Math.max(0, Math.round(seconds / size))}${unit}`;
}

/**
 * @param {number} value
 * @param {number} max
 */
export const percent = (value, max) => `${Math.floor((100 * value) / max)}%`;

/**
 * @template T
 * @param {T[]} items
 * @param {(item: T) => number | undefined} value
 */
export const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);

/**
 * Adds up the counts by health in a list of summaries.
 * @param {Record<string, number>} [counts]
 */
export const total = (counts = {}) => sum(Object.values(counts), Number);

/**
 * Splits a text at commas and spaces.
 * @param {string} text
 */
export const splitList = (text) => text.split(/[\s,]+/).filter(Boolean);

/**
 * Parses "a=b, c=d".
 * @param {string} text
 */
export function parseLabels(text) {
  const pairs = splitList(text);
  if (pairs.length === 0) return undefined;
  return Object.fromEntries(
    pairs.map((pair) => {
      const [key, ...value] = pair.split("=");
      return [key, value.join("=")];
    }),
  );
}

/**
 * Converts the text of a labels field to the value of a --labels flag.
 * @param {string} text
 */
export const labelsFlag = (text) => splitList(text).join(",");

/** @param {string} word */
const quote = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`);

/** @param {[string, UI.Flags[string]]} flag */
function flagWords([name, value]) {
  if (value === true) return [`--${name}`];
  if (value || value === 0) return [`--${name}`, String(value)];
  return [];
}

/**
 * Returns a shell command from words and objects of flags. Flags without a value are omitted.
 * @param {...(string | UI.Flags | undefined)} parts
 */
export function command(...parts) {
  return parts
    .flatMap((part) => (typeof part === "object" ? Object.entries(part).flatMap(flagWords) : (part ?? [])))
    .map((word) => quote(String(word)))
    .join(" ");
}

/** @param {Parameters<typeof command>} parts */
export const cli = (...parts) => command("freehold", ...parts);
