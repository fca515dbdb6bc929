// @ts-check
// The display of a stored value: its beginning, the whole of it in parts, and its download.
import { bytes, count, h } from './dom.js';
import { formatJSON } from './json.js';
import { printable } from './names.js';
import { getNumberParam, getParam, setParams } from './route.js';
import { sliceCharacters, textOf } from './value.js';

/**
 * A Label names a value. The id selects it in the page's address, and file is the name of its download.
 * @typedef {{ id: string, file: string }} Label
 */

const partSize = 50_000; // bytes shown at a time; a browser needs many seconds to lay out megabytes

/**
 * labelByContent labels a value that has no name, such as a member of a set.
 * @param {Uint8Array} data
 * @returns {Label}
 */
function labelByContent(data) {
  const hash = [...data.subarray(0, 500), ...data.subarray(-500)].reduce((sum, byte) => Math.imul(sum ^ byte, 16777619) >>> 0, data.length);
  return { id: hash.toString(36), file: 'item' };
}

/** @type {(data: Uint8Array, file: string) => void} */
function download(data, file) {
  // With the stored content type, a browser that opened the address could run a value as a page of the console's origin.
  const href = URL.createObjectURL(new Blob([/** @type {BlobPart} */ (data)], { type: 'application/octet-stream' }));
  h('a', { href, download: file }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** @type {(data: Uint8Array, label: Label, isCut?: boolean) => HTMLElement} */
export function buildValueButtons(data, { id, file }, isCut = true) {
  const isOpen = getParam('whole') === id;
  const toggle = () => {
    setParams({ whole: !isOpen && id, part: 0 });
    document.querySelector('.whole')?.scrollIntoView({ block: 'nearest' });
  };
  return h('div', { class: 'value-buttons' },
    isCut && h('button', { 'data-op': isOpen ? 'show-less' : 'show-all', onclick: toggle }, isOpen ? 'Show less' : 'Show all'),
    h('button', { 'data-op': 'download', onclick: () => download(data, file) }, 'Download'));
}

/**
 * buildWholeValue shows a value in parts, if the address selects it.
 * @type {(data: Uint8Array, label: Label) => HTMLElement | null}
 */
export function buildWholeValue(data, { id }) {
  if (getParam('whole') !== id) return null;
  const last = Math.max(0, Math.ceil(data.length / partSize) - 1);
  const part = Math.min(getNumberParam('part'), last);
  const shown = sliceCharacters(data, part * partSize, (part + 1) * partSize);
  const text = textOf(shown);
  const start = shown.byteOffset - data.byteOffset;
  /** @type {(word: string, to: number) => HTMLElement} */
  const buildMove = (word, to) => h('button', {
    'data-op': `${word.toLowerCase()}-part`, disabled: to === part || to < 0 || to > last, onclick: () => setParams({ part: to }),
  }, word);
  return h('div', { class: 'whole' },
    h('pre', { 'data-key': part, tabindex: 0 }, text === null ? printable(shown) : (last === 0 && formatJSON(text)) || text),
    last > 0 && h('div', { class: 'paging' },
      h('span', { class: 'muted' }, `Bytes ${count(start + 1)}–${count(start + shown.length)} of ${count(data.length)}`),
      buildMove('First', 0), buildMove('Previous', part - 1), buildMove('Next', part + 1), buildMove('Last', last)));
}

/**
 * preview shows up to maxBytes of a value, and buttons for the rest. It shows fewer of a binary value, whose bytes take four
 * characters each. A value with a label can be downloaded even if it is short, and is indented if it is short JSON.
 * @type {(data: Uint8Array, maxBytes: number, label?: Label) => unknown}
 */
export function preview(data, maxBytes, label) {
  if (data.length === 0) return h('span', { class: 'muted' }, 'empty');
  const text = textOf(sliceCharacters(data, 0, maxBytes));
  const shown = text === null ? Math.floor(maxBytes / 8) : maxBytes;
  const isCut = data.length > shown;
  const note = [text === null && 'binary', isCut && `the first ${bytes(shown)} of ${bytes(data.length)}`].filter(Boolean).join(', ');
  const beginning = text === null ? printable(data.subarray(0, shown)) : (label && !isCut && formatJSON(text)) || text;
  const name = label ?? (isCut && labelByContent(data));
  return [
    (isCut && name && buildWholeValue(data, name)) || [h('pre', {}, beginning, isCut && ' …'), note && h('small', { class: 'muted' }, note)],
    name && buildValueButtons(data, name, isCut),
  ];
}
