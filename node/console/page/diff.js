// @ts-check
// Alignment of any number of sequences, such as the lines of a key's siblings.

/**
 * A Block holds one slice of each sequence. The slices are equal if same is true.
 * @typedef {{ same: boolean, parts: string[][] }} Block
 */

const maxComparisons = 20_000_000; // in one search; repetitive sequences need many even for few edits

/**
 * matchItems finds a longest common subsequence with Myers' algorithm, and maps its positions in a to those in b. If the
 * sequences differ by more than maxEdits insertions and removals, it matches only their common beginning and end.
 * @param {string[]} a
 * @param {string[]} b
 * @param {number} maxEdits
 * @returns {Map<number, number>}
 */
function matchItems(a, b, maxEdits) {
  const matches = new Map();
  let [start, endA, endB] = [0, a.length, b.length];
  for (; start < endA && start < endB && a[start] === b[start]; start++) matches.set(start, start);
  while (start < endA && start < endB && a[endA - 1] === b[endB - 1]) matches.set(--endA, --endB);
  // ends[edits][removals] is the furthest position in a that so many edits reach, if so many of them remove an item from a.
  /** @type {Int32Array[]} */
  const ends = [];
  /** @type {(edits: number, removals: number) => boolean} */
  const isRemoval = (edits, removals) => removals > 0 && (removals === edits || ends[edits - 1][removals - 1] >= ends[edits - 1][removals]);
  /** @type {(edits: number, removals: number) => number} */
  const findStart = (edits, removals) => {
    if (edits === 0) return start;
    return isRemoval(edits, removals) ? ends[edits - 1][removals - 1] + 1 : ends[edits - 1][removals];
  };
  for (let edits = 0, comparisons = 0; edits <= maxEdits && comparisons < maxComparisons; edits++) {
    ends.push(new Int32Array(edits + 1));
    for (let removals = 0; removals <= edits; removals++) {
      const shift = edits - 2 * removals; // from a position in a to that in b
      let i = findStart(edits, removals);
      for (; i < endA && i + shift < endB && a[i] === b[i + shift]; i++) comparisons++;
      ends[edits][removals] = i;
      if (i < endA || i + shift < endB) continue;
      for (let e = edits, r = removals; e >= 0; r -= Number(isRemoval(e--, r))) {
        for (let j = findStart(e, r); j < ends[e][r]; j++) matches.set(j, j + e - 2 * r);
      }
      return matches;
    }
  }
  return matches;
}

/**
 * alignSequences cuts sequences into blocks that all of them share, and the blocks in between.
 * @param {string[][]} sequences
 * @param {number} maxEdits limits the work; if two sequences differ in more items, shared items may be reported as different
 * @param {(item: string) => string} normalize returns the part of an item that is compared
 */
export function alignSequences(sequences, maxEdits, normalize = (item) => item) {
  const compared = sequences.map((items) => items.map(normalize));
  const matches = compared.map((items) => matchItems(compared[0], items, maxEdits));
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
