// Stores the compiled worker and its imports as one string, which bundlers and test runners leave
// unchanged. A separate worker file would be missing from an application's bundle.

import { readFileSync, writeFileSync } from "node:fs";

const dist = new URL("../dist/", import.meta.url);
const names = new Set(["./worker"]);
let modules = "";
for (const name of names) {
  const code = readFileSync(new URL(`${name}.js`, dist), "utf8");
  for (const [, imported] of code.matchAll(/require\("(\.\/.*?)"\)/g)) names.add(imported);
  modules += `"${name}"(exports, require) {\n${code}\n},\n`;
}
const source = `const modules = {${modules}}, loaded = {};
function load(name) {
  if (!modules[name]) return require(name);
  if (!loaded[name]) modules[name](loaded[name] = {}, load);
  return loaded[name];
}
load("./worker");`;
writeFileSync(new URL("worker-source.js", dist), `exports.source = ${JSON.stringify(source)};\n`);
