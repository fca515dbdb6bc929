// @ts-check
// Alignment of any number of sequences, such as the lines of a key's siblings.

/**
 * A Block holds one slice of each sequence. The slices are equal if same is true.
 * @typedef {{ same: boolean, parts: string[][] }} Block
 */

/**
 * matchItems finds a longest common subsequence, and maps its positions in a to those in b. If that would take more than
 * maxSteps, it matches only the common beginning and end.
 * @param {string[]} a
 * @param {string[]} b
 * @param {number} maxSteps
 * @returns {Map<number, number>}
 */
function matchItems(a, b, maxSteps) {
  const matches = new Map();
  let [start, endA, endB] = [0, a.length, b.length];
  for (; start < endA && start < endB && a[start] === b[start]; start++) matches.set(start, start);
  while (start < endA && start < endB && a[endA - 1] === b[endB - 1]) matches.set(--endA, --endB);
  const [n, m] = [endA - start, endB - start];
  if (n * m > maxSteps) return matches;
  const longest = Array.from({ length: n + 1 }, () => new Uint16Array(m + 1)); // for the items from i and j on
  for (let i = n - 1; i >= 0; i--) {
    for (let j = m - 1; j >= 0; j--) {
      longest[i][j] = a[start + i] === b[start + j] ? longest[i + 1][j + 1] + 1 : Math.max(longest[i + 1][j], longest[i][j + 1]);
    }
  }
  for (let i = 0, j = 0; i < n && j < m;) {
    if (a[start + i] === b[start + j]) matches.set(start + i++, start + j++);
    else if (longest[i + 1][j] >= longest[i][j + 1]) i++;
    else j++;
  }
  return matches;
}

/**
 * alignSequences cuts sequences into blocks that all of them share, and the blocks in between.
 * @param {string[][]} sequences
 * @param {number} maxSteps limits the work; beyond it, shared items may be reported as different
 * @param {(item: string) => string} normalize returns the part of an item that is compared
 */
export function alignSequences(sequences, maxSteps, normalize = (item) => item) {
  const compared = sequences.map((items) => items.map(normalize));
  const matches = compared.map((items) => matchItems(compared[0], items, maxSteps / sequences.length));
  /** @type {Block[]} */
  const blocks = [];
  let starts = sequences.map(() => 0);
  /** @type {(ends: number[], same: boolean) => void} */
  const addItems = (ends, same) => {
    const parts = sequences.map((items, k) => items.slice(starts[k], ends[k]));
    const last = blocks.at(-1);
    if (same && last?.same) last.parts.forEach((part, k) => part.push(...parts[k]));
    else if (parts.some((part) => part.length > 0)) blocks.push({ same, parts });
    starts = ends;
  };
  for (let i = 0; i < sequences[0].length; i++) {
    const positions = matches.map((match) => match.get(i) ?? -1);
    if (positions.includes(-1)) continue;
    addItems(positions, false);
    addItems(positions.map((position) => position + 1), true);
  }
  addItems(sequences.map((items) => items.length), false);
  return blocks;
}
