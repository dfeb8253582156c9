import js from "@eslint/js";
import globals from "globals";

export default [
  { ignores: ["static/lib", ".typecheck"] },
  js.configs.recommended,
  { languageOptions: { globals: globals.browser } },
  {
    rules: {
      curly: ["error", "multi-line"],
      "no-cond-assign": ["error", "always"],
      "no-multi-assign": "error",
      "no-nested-ternary": "error",
      "no-return-assign": ["error", "always"],
      "no-sequences": ["error", { allowInParentheses: false }],
      "no-unused-expressions": ["error", { allowTaggedTemplates: true }],
      "no-void": "error",
    },
  },
  { files: ["*.js", "e2e/**"], languageOptions: { globals: globals.node } },
];
