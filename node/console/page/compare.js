// @ts-check
// The table that shows a key's siblings side by side, with their differences marked.
import { alignSequences } from './diff.js';
import { count, h, plural } from './dom.js';
import { formatJSON } from './json.js';
import { buildValueButtons, buildWholeValue } from './preview.js';
import { getNumberParam, setParams } from './route.js';
import { countEqualBytes, equalBytes, sliceCharacters, textOf } from './value.js';

const maxBytes = 500_000; // compared at a time, in all siblings together
const maxBlocks = 100; // shown at a time
const contextLines = 4; // shown at each end of a long run of equal lines
const contextCharacters = 120; // shown at each end of a long run of equal text within a line
const changedCharacters = 2500; // shown at each end of a long run of differing text
const longWord = 100; // characters; differing text above this length is compared by characters

/** @typedef {{ data: Uint8Array }[]} Values */

/** @param {Uint8Array} data */
const formatHex = (data) => Array.from(data, (b, i) => b.toString(16).padStart(2, '0') + (i % 8 === 7 ? '\n' : ' ')).join('').trimEnd();

/**
 * omitMiddle keeps a number of characters at each end of a long text.
 * @type {(text: string, kept: number, unit: string) => unknown}
 */
function omitMiddle(text, kept, unit) {
  if (text.length <= 3 * kept) return text;
  const [head, tail] = [text.slice(0, kept), text.slice(-kept)].map((end) => end.replace(/\p{Cs}/gu, '')); // drops half of a character
  return [head, h('span', { class: 'omitted' }, ` … ${plural(text.length - head.length - tail.length, unit)} … `), tail];
}

/** @param {string} text */
const showEqualText = (text) => omitMiddle(text, contextCharacters, 'equal character');

/** @param {string[][]} parts */
function buildEqualRows(parts) {
  /** @type {(from: number, to?: number) => HTMLElement} */
  const buildRow = (from, to) => h('tr', {}, parts.map((lines) => h('td', {}, h('pre', {}, lines.slice(from, to).map((line) => [showEqualText(line), '\n'])))));
  const hidden = parts[0].length - 2 * contextLines;
  if (hidden < contextLines) return [buildRow(0)];
  return [buildRow(0, contextLines), h('tr', {}, parts.map(() => h('td', { class: 'muted' }, `… ${plural(hidden, 'equal line')}`))), buildRow(-contextLines)];
}

/** @param {string[][]} parts */
function buildChangedRow(parts) {
  const runs = alignSequences(parts.map((lines) => lines.join('\n').match(/[\p{L}\p{M}\p{N}]+| +|[^]/gu) ?? []), 1000).flatMap((run) => {
    const texts = run.parts.map((words) => words.join(''));
    return run.same || texts.some((text) => text.length < longWord) ? run : alignSequences(texts.map((text) => [...text]), 60);
  });
  /** @type {(text: string, same: boolean) => unknown} */
  const showRun = (text, same) => text && (same ? showEqualText(text) : h('mark', {}, omitMiddle(text, changedCharacters, 'more character')));
  return h('tr', {}, parts.map((lines, k) => (lines.length === 0 ? h('td', { class: 'missing' })
    : h('td', { class: 'changed' }, h('pre', {}, runs.map((run) => showRun(run.parts[k].join(''), run.same)), '\n')))));
}

/**
 * splitByField cuts changed lines of JSON into smaller blocks, so that fields of the same name appear side by side.
 * @param {string[][]} parts
 */
const splitByField = (parts) => alignSequences(parts, 400, (line) => line.split('": ')[0]).map((b) => b.parts);

/**
 * selectRange chooses the bytes to compare. Values that are too large to compare whole lose the bytes that they share after
 * the position from, and at their end. next is where the comparison continues, or 0 if nothing is left.
 * @type {(values: Values, from: number) => { start: number, ends: number[], next: number }}
 */
function selectRange(values, from) {
  const limit = Math.floor(maxBytes / values.length);
  const lengths = values.map((v) => v.data.length);
  if (Math.max(...lengths) <= limit) return { start: 0, ends: lengths, next: 0 };
  /** @type {(at: number, step: number) => number} */
  const countShared = (at, step) => Math.min(...values.map(({ data }) => countEqualBytes(data.subarray(at), values[0].data.subarray(at), step)));
  const margin = Math.min(500, Math.floor(limit / 4));
  const firstDifference = from + countShared(from, 1);
  const [start, tail] = [Math.max(from, firstDifference - margin), countShared(firstDifference, -1)];
  const ends = lengths.map((length) => Math.min(length, length - tail + margin));
  return { start, ends: ends.map((end) => Math.min(end, start + limit)), next: Math.max(...ends) > start + limit ? start + limit : 0 };
}

/**
 * compareValues compares values from a byte on, and skips a number of blocks of the result.
 * @type {(values: Values, from: number, skipped: number) => { body: HTMLElement, note: string, next: { byte: number, block: number } | null }}
 */
function compareValues(values, from, skipped) {
  const { start, ends, next } = selectRange(values, from);
  const isCut = start > 0 || values.some((v, k) => v.data.length > ends[k]);
  const texts = values.map((v, k) => textOf(sliceCharacters(v.data, start, ends[k])));
  const documents = texts.map((text) => (text === null || isCut ? null : formatJSON(text, { sorted: true })));
  const [isText, isJSON] = [!texts.includes(null), !documents.includes(null)];
  const shown = isJSON ? documents : isText ? texts : values.map((v, k) => formatHex(v.data.subarray(start, ends[k])));
  // In JSON, a line gains a comma when an item is added after it.
  const blocks = alignSequences(shown.map((text) => (text ?? '').split('\n')), 2000, (line) => (isJSON ? line.replace(/,$/, '') : line));
  const hasMoreBlocks = blocks.length > skipped + maxBlocks;
  const describeEquality = () => {
    if (values.every((v) => equalBytes(v.data, values[0].data))) return 'The values are identical.';
    return isJSON ? 'The values differ only in spacing or in the order of fields.' : 'The values differ only before this part.';
  };
  return {
    body: h('tbody', {}, blocks.slice(skipped, skipped + maxBlocks).map((b) => (
      b.same ? buildEqualRows(b.parts) : (isJSON ? splitByField(b.parts) : [b.parts]).map(buildChangedRow)))),
    note: [
      blocks.every((b) => b.same) ? describeEquality() : 'Differences are marked.',
      isCut && `The table begins at byte ${count(start + 1)}.`,
      hasMoreBlocks || next > 0 ? 'There are more than this table shows.' : isCut && from + skipped === 0 && 'The rest of the values is equal.',
      isJSON && 'JSON is shown indented, with its fields sorted.',
      !isText && 'Binary data is shown in hexadecimal.',
    ].filter(Boolean).join(' '),
    next: hasMoreBlocks ? { byte: from, block: skipped + maxBlocks } : next > 0 ? { byte: next, block: 0 } : null,
  };
}

/**
 * comparisons spares the page from comparing the same values after every poll.
 * @type {WeakMap<Values, ReturnType<typeof compareValues> & { position: string }>}
 */
const comparisons = new WeakMap();

/**
 * buildComparison returns a table with a column for each value. The address selects the part that is shown.
 * @param {Values} values
 * @param {import('./preview.js').Label[]} labels
 * @param {unknown[]} details the elements to show above each value
 */
export function buildComparison(values, labels, details) {
  const [from, skipped] = [getNumberParam('byte'), getNumberParam('block')];
  const position = `${from} ${skipped}`;
  let comparison = comparisons.get(values);
  if (comparison?.position !== position) comparison = { ...compareValues(values, from, skipped), position };
  comparisons.set(values, comparison);
  const { body, note, next } = comparison;
  return [
    h('div', { class: 'values compared', tabindex: 0, 'data-key': position }, h('table', {},
      h('thead', {}, h('tr', {}, values.map((v, i) => h('th', { scope: 'col' },
        h('article', {}, h('strong', {}, `Value ${i + 1}`), details[i], buildValueButtons(v.data, labels[i])))))),
      body.cloneNode(true))),
    h('div', { class: 'paging' }, h('span', { class: 'muted note' }, note),
      from + skipped > 0 && h('button', { onclick: () => setParams({ byte: 0, block: 0 }) }, 'First differences'),
      next && h('button', { 'data-op': 'next-differences', onclick: () => setParams(next) }, 'Next differences')),
    values.map((v, i) => {
      const whole = buildWholeValue(v.data, labels[i]);
      return whole && h('div', { class: 'values' }, h('article', {}, h('strong', {}, `Value ${i + 1}`), whole));
    }),
  ];
}
