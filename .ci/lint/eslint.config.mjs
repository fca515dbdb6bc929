// @ts-check
import js from "@eslint/js";
import globals from "globals";
import ts from "typescript-eslint";

export default [
  js.configs.recommended,
  ...ts.configs.recommended,
  { languageOptions: { globals: { ...globals.browser, ...globals.node } } },
  // These scripts find their libraries through NODE_PATH, which only require honors.
  { files: ["bench/queues/*.js", "chaos/clients/*.js"], rules: { "@typescript-eslint/no-require-imports": "off" } },
];
