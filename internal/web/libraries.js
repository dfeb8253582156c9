// Declares what the console uses of its third-party libraries.
import fs from "node:fs";

const iconNames =
  `activity archive arrow-right-left book-open boxes cable calendar-clock camera circle-exclamation-point circle-check
  circle-minus cpu database disc ellipsis git-branch hard-drive key-round layout-dashboard list loader-circle log-out
  menu monitor network pencil radio-tower scroll-text search server sun-moon triangle-exclamation-point users
  waypoints workflow x`.split(/\s+/);
const iconNodes = JSON.parse(fs.readFileSync("node_modules/lucide-static/icon-nodes.json"));

const unknown = iconNames.filter((name) => !iconNodes[name]);
if (unknown.length > 0) throw new Error(`unknown icons: ${unknown}`);

/** @param {string} file */
const noVNCFile = (file) => fs.readFileSync(`node_modules/@novnc/novnc/${file}`, "utf8");

/** The notices that a package requires besides its license file. */
export const notices = {
  "@novnc/novnc": [
    "The source of screen.js is at https://www.npmjs.com/package/@novnc/novnc and https://github.com/novnc/noVNC.",
    noVNCFile("docs/LICENSE.MPL-2.0"),
    noVNCFile("vendor/pako/LICENSE"),
    noVNCFile("core/crypto/des.js").match(/\/\*.*?\*\//s)[0],
  ],
};

/** The entry point of each file in static/lib. */
export const bundles = {
  "core.js": `
    export { h, render } from "preact";
    export * from "preact/hooks";
    export { html } from "htm/preact";
    export { isMap, isNode, isScalar, isSeq, parseAllDocuments, parseDocument, Scalar, stringify, visit } from "yaml";
    export { structuredPatch } from "diff";
    /** @type {Record<string, [tag: string, attributes: Record<string, string>][]>} */
    export const icons = ${JSON.stringify(Object.fromEntries(iconNames.map((name) => [name, iconNodes[name]])))};`,
  "editor.js": `
    export { EditorState } from "@codemirror/state";
    export { EditorView, keymap, lineNumbers } from "@codemirror/view";
    export { defaultKeymap, history, historyKeymap } from "@codemirror/commands";
    export { syntaxHighlighting } from "@codemirror/language";
    export { yaml } from "@codemirror/lang-yaml";
    export { lintGutter, setDiagnostics } from "@codemirror/lint";
    export { classHighlighter } from "@lezer/highlight";`,
  "terminal.js": `export { Terminal } from "@xterm/xterm"; export { FitAddon } from "@xterm/addon-fit";`,
  "screen.js": `export { default as RFB } from "@novnc/novnc";`,
  "chart.js": `export { default as uPlot } from "uplot";`,
  "styles.css": `@import "@xterm/xterm/css/xterm.css"; @import "uplot/dist/uPlot.min.css";`,
};
