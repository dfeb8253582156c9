import { Scalar, stringify } from "../lib/core.js";

// The library's block scalars lose the spaces of a line that has nothing else.
const quoteBlankLines = (_, value) =>
  typeof value === "string" && /^[ \t]+$/m.test(value)
    ? Object.assign(new Scalar(value), { type: Scalar.QUOTE_DOUBLE })
    : value;

export const toYAML = (value) =>
  stringify(value, quoteBlankLines, {
    lineWidth: 0,
    aliasDuplicateObjects: false,
    compat: "yaml-1.1",
    doubleQuotedAsJSON: true,
  });

/** Reports whether two values have the same JSON encoding. */
export const same = (a, b) => JSON.stringify(a) === JSON.stringify(b);

/** Capitalizes a sentence, unless it starts with an identifier. */
export const capitalize = (text = "") => text.replace(/^[a-z](?=[a-z']*( |$))/, (c) => c.toUpperCase());

const acronyms = /\b(api|ca|cni|cpus?|id|ip|mac|ssh|url|uuid|vip|vms?)\b/g;

/** Converts an identifier such as "HostUnreachable", "in_sync" or "VMSnapshot" to lowercase words. */
export function words(name = "") {
  return name
    .replace(/([a-z0-9])([A-Z])|([A-Z])([A-Z][a-z]{2})/g, "$1$3 $2$4")
    .replace(/[-_]/g, " ")
    .toLowerCase()
    .replace(acronyms, (word) => word.toUpperCase().replace(/S$/, "s"));
}

const renamed = new Map([
  ["cancelled", "canceled"],
  ["qemu", "QEMU"],
]);

export const label = (name) => capitalize(renamed.get(words(name)) ?? words(name));

export const count = (n, noun) => `${n.toLocaleString("en")} ${noun}${n === 1 ? "" : "s"}`;

export const number = (n) => n.toLocaleString("en", { maximumFractionDigits: n < 10 ? 2 : n < 100 ? 1 : 0 });

export function bytes(n = 0) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const i = Math.min(Math.max(0, Math.floor(Math.log2(n) / 10)), units.length - 1);
  return `${number(n / 1024 ** i)} ${units[i]}`;
}

export const mebibytes = (n = 0) => bytes(n * 2 ** 20);

export const cpus = (millicores = 0) => `${number(millicores / 1000)} CPU`;

export function duration(seconds) {
  const [size, unit] = [
    [86400, "d"],
    [3600, "h"],
    [60, "m"],
  ].find(([size]) => seconds >= 1.5 * size) ?? [1, "s"];
  return `${Math.max(0, Math.round(seconds / size))}${unit}`;
}

export const percent = (value = 0, max) => `${Math.floor((100 * value) / max)}%`;

export const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);

/** Adds up the counts by health in a list of summaries. */
export const total = (counts = {}) => sum(Object.values(counts), Number);

/** Like Map.groupBy, which Node.js 20 lacks. */
export function groupBy(items, keyOf) {
  const groups = new Map(items.map((item) => [keyOf(item), []]));
  for (const item of items) groups.get(keyOf(item)).push(item);
  return groups;
}

/** Parses "a=b, c=d". */
export function parseLabels(text) {
  const pairs = text.split(/[\s,]+/).filter(Boolean);
  return pairs.length ? Object.fromEntries(pairs.map((pair) => pair.match(/^([^=]*)=?(.*)$/).slice(1))) : undefined;
}

/** Converts the text of a labels field to the value of a --labels flag. */
export const labelsFlag = (text) =>
  text
    .split(/[\s,]+/)
    .filter(Boolean)
    .join(",");

const quote = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`);

/** Returns a shell command from words and objects of flags. Flags without a value are omitted. */
export function command(...parts) {
  const flag = ([name, value]) => (value === true ? [`--${name}`] : value || value === 0 ? [`--${name}`, value] : []);
  return parts
    .flatMap((part) => (typeof part === "object" ? Object.entries(part).flatMap(flag) : (part ?? [])))
    .map((word) => quote(String(word)))
    .join(" ");
}

export const cli = (...parts) => command("freehold", ...parts);
