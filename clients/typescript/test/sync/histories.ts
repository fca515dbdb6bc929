// Runs the histories with the seeds FIRST to LAST until one fails, and prints what happened in them: node histories.js FIRST LAST

import { FakeServer } from "./fakes.js";
import { History } from "./history.js";

const [first = 1, last = first] = process.argv.slice(2).map(Number);
const counts: Record<string, number> = {};
let failure: string | undefined;
for (let seed = first; seed <= last && !failure; seed++) {
  const server = new FakeServer(20);
  const history = new History(seed, server, counts, seed % 10 === 0 ? server : undefined);
  await history.run().catch((error) => (failure = `seed ${seed}: ${error.message}`));
}
console.log(JSON.stringify({ counts, failure }, undefined, 2));
