// @ts-check
// The table that shows a key's siblings side by side, with their differences marked.
import { alignSequences } from './diff.js';
import { bytes, h, plural } from './dom.js';
import { formatJSON } from './json.js';
import { textOf } from './value.js';

const maxBytes = 500_000; // compared in all siblings together
const maxBlocks = 100;
const maxCharacters = 5000; // shown in a cell
const contextLines = 4; // shown at each end of a long run of equal lines

/** @typedef {{ data: Uint8Array }[]} Values */

/** @param {Uint8Array} data */
const formatHex = (data) => Array.from(data, (b, i) => b.toString(16).padStart(2, '0') + (i % 8 === 7 ? '\n' : ' ')).join('').trimEnd();

/** @param {string[]} lines */
function joinLines(lines) {
  const text = lines.join('\n');
  return text.length > maxCharacters ? `${text.slice(0, maxCharacters)} … (${plural(text.length - maxCharacters, 'more character')})` : text;
}

/** @param {string[][]} parts */
function buildEqualRows(parts) {
  /** @type {(from: number, to?: number) => HTMLElement} */
  const buildRow = (from, to) => h('tr', {}, parts.map((lines) => h('td', {}, h('pre', {}, joinLines(lines.slice(from, to)), '\n'))));
  const hidden = parts[0].length - 2 * contextLines;
  if (hidden < contextLines) return [buildRow(0)];
  return [buildRow(0, contextLines), h('tr', {}, parts.map(() => h('td', { class: 'muted' }, `… ${plural(hidden, 'equal line')}`))), buildRow(-contextLines)];
}

/** @param {string[][]} parts */
function buildChangedRow(parts) {
  const words = alignSequences(parts.map((lines) => joinLines(lines).match(/[\p{L}\p{M}\p{N}]+| +|[^]/gu) ?? []), 100_000);
  return h('tr', {}, parts.map((lines, k) => (lines.length === 0 ? h('td', { class: 'missing' })
    : h('td', { class: 'changed' }, h('pre', {}, words.filter((w) => w.parts[k].length > 0).map((w) => (w.same ? w.parts[k].join('') : h('mark', {}, w.parts[k].join('')))), '\n')))));
}

/**
 * splitByField cuts changed lines of JSON into smaller blocks, so that fields of the same name appear side by side.
 * @param {string[][]} parts
 */
const splitByField = (parts) => alignSequences(parts, 100_000, (line) => line.split('": ')[0]).map((b) => b.parts);

/** @param {Values} values */
function compareValues(values) {
  const limit = Math.floor(maxBytes / values.length);
  const isCut = values.some((v) => v.data.length > limit);
  const texts = values.map((v) => textOf(v.data.subarray(0, limit), v.data.length > limit));
  const documents = texts.map((text) => (text === null ? null : formatJSON(text, { sorted: true })));
  const [isText, isJSON] = [!texts.includes(null), !documents.includes(null)];
  const shown = isJSON ? documents : isText ? texts : values.map((v) => formatHex(v.data.subarray(0, limit)));
  // In JSON, a line gains a comma when an item is added after it.
  const blocks = alignSequences(shown.map((text) => (text ?? '').split('\n')), 8_000_000, (line) => (isJSON ? line.replace(/,$/, '') : line));
  return {
    body: h('tbody', {}, blocks.slice(0, maxBlocks).map((b) => (b.same ? buildEqualRows(b.parts) : (isJSON ? splitByField(b.parts) : [b.parts]).map(buildChangedRow)))),
    note: [
      isCut && `Only the first ${bytes(limit)} of each value are compared.`,
      blocks.every((b) => b.same) ? 'No differences were found.' : 'Differences are marked.',
      blocks.length > maxBlocks && 'There are more than this table shows.',
      isJSON && 'JSON is shown indented, with its fields sorted.',
      !isText && 'Binary data is shown in hexadecimal.',
    ].filter(Boolean).join(' '),
  };
}

/**
 * comparisons spares the page from comparing the same values after every poll.
 * @type {WeakMap<Values, ReturnType<typeof compareValues>>}
 */
const comparisons = new WeakMap();

/**
 * buildComparison returns a table with a column for each value.
 * @param {Values} values
 * @param {unknown[]} details the elements to show above each value
 */
export function buildComparison(values, details) {
  const comparison = comparisons.get(values) ?? compareValues(values);
  comparisons.set(values, comparison);
  return [
    h('div', { class: 'values compared', tabindex: 0 }, h('table', {},
      h('thead', {}, h('tr', {}, details.map((elements) => h('th', { scope: 'col' }, h('article', {}, elements))))),
      comparison.body.cloneNode(true))),
    h('p', { class: 'muted note' }, comparison.note),
  ];
}
