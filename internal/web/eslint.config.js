import js from "@eslint/js";
import globals from "globals";

export default [
  { ignores: ["static/lib"] },
  js.configs.recommended,
  { languageOptions: { globals: globals.browser } },
  { files: ["*.js", "e2e/**"], languageOptions: { globals: globals.node } },
];
