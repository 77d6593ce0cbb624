import js from "@eslint/js";
import globals from "globals";

export default [
  js.configs.recommended,
  { rules: { eqeqeq: "error", "max-len": ["error", 100], "prefer-const": "error" } },
  { files: ["console.js"], languageOptions: { sourceType: "script", globals: globals.browser } },
  // The tests pass functions to the browser.
  { files: ["*/*.js"], languageOptions: { globals: { ...globals.node, ...globals.browser } } },
];
