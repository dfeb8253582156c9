import assert from "node:assert/strict";
import test from "node:test";
import { toYAML } from "./static/app/format.js";
import { parseDocument } from "./static/lib/core.js";

test("every short string of YAML's special characters survives editing", () => {
  let texts = [""];
  for (let length = 1; length <= 4; length++) {
    texts = texts.flatMap((text) => [..." \t\n\r#:-a"].map((c) => text + c));
    for (const text of texts) {
      const object = { spec: { text, list: [text] } };
      assert.deepEqual(parseDocument(toYAML(object)).toJS(), object);
    }
  }
});
