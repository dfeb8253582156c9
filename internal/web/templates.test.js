import assert from "node:assert/strict";
import test from "node:test";
import { templatesToJSX } from "./templates.js";

test("templates become JSX with every expression on its original line", () => {
  for (const [source, want] of [
    ["css`<p>${a}</p>`", "css`<p>${a}</p>`"],
    ["html`<p>text</p>`", "(<><p>{`text`}</p></>)"],
    ['html`<${A} b c="x ${d}" ...${e} f=${g} />`', "(<><A b={true} c={`x ${d}`} {...e} f={g}></A></>)"],
    ["html`<${A}>${(b) => html`${b.c}`}<//>`", "(<><A>{(b) => (<>{b.c}</>)}</A></>)"],
    ["html`\n<${A}\nb=${\nc\n}>${d}<//>\n`;\ne", "(<><\nA b={\n\nc}>{\nd}</A>\n</>);\ne"],
  ]) {
    assert.equal(templatesToJSX(source), want);
  }
});
