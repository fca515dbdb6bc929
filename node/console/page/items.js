// @ts-check
// The Key page's buttons that add, change and remove one item of a set, hash or sorted set.
import { post } from './api.js';
import { buildActionButton, confirmAction, promptFields } from './dialog.js';
import { h } from './dom.js';
import { parseTyped, printable } from './names.js';
import { bytesOf } from './value.js';

/**
 * @typedef {string | { base64: string }} Text
 * @typedef {{ path: string, section: { kind: string, unit: string, heads: string[] }, pager: { refresh: () => void } }} Collection
 */

/** @param {string} typed */
const encodeBase64 = (typed) => btoa(Array.from(parseTyped(typed), (b) => String.fromCharCode(b)).join(''));

/** @type {(kind: string, name: string, value: string) => string} */
function encodeUpdate(kind, name, value) {
  if (kind === 'set') return JSON.stringify({ add: [{ base64: encodeBase64(name) }] });
  const field = `base64:${encodeBase64(name)}`;
  if (kind === 'hash') return JSON.stringify({ set: { [field]: { base64: encodeBase64(value) } } });
  if (!/^-?(0|[1-9]\d*)(\.\d+)?(e[+-]?\d+)?$/i.test(value.trim())) throw new Error('Enter the score as a number, such as 12.5.');
  return `{"set":{"${field}":${value.trim()}}}`; // a JavaScript number could lose digits
}

/** @type {(collection: Collection, body: string) => Promise<void>} */
async function sendChange({ path, section, pager }, body) {
  await post(`/${section.kind}/${path}`, { body });
  pager.refresh();
}

/**
 * promptItem asks for a new item, or for the new value or score of the given one.
 * @type {(collection: Collection, item?: Text[]) => void}
 */
function promptItem(collection, item) {
  const { kind, unit, heads } = collection.section;
  const fields = heads.map((label, i) => ({ label, value: item && printable(bytesOf(item[i])), readonly: item && i === 0 }));
  promptFields(item ? `Edit a ${unit}` : `Add or replace a ${unit}`, fields,
    (/** @type {string} */ name, /** @type {string} */ value) => sendChange(collection, encodeUpdate(kind, name, value)));
}

/** @type {(collection: Collection, name: Text) => Promise<void>} */
async function removeItem(collection, name) {
  if (!await confirmAction(`Remove this ${collection.section.unit}?`, printable(bytesOf(name).subarray(0, 300)), 'Remove')) return;
  await sendChange(collection, JSON.stringify({ remove: [name] }));
}

/** @param {Collection} collection */
export const buildAddButton = (collection) => buildActionButton({ 'data-op': 'add-item' }, `Add ${collection.section.unit} …`, () => promptItem(collection));

/** @type {(collection: Collection, item: Text[]) => HTMLElement} */
export const buildItemActions = (collection, item) => h('div', { class: 'actions' },
  item.length > 1 && buildActionButton({ 'data-op': 'edit-item' }, 'Edit', () => promptItem(collection, item)),
  buildActionButton({ 'data-op': 'remove-item', class: 'danger' }, 'Remove', () => removeItem(collection, item[0])));
