// @ts-check
// The Key page's buttons that add, change and remove one item of a set, hash or sorted set.
import { post } from './api.js';
import { buildActionButton, confirmAction, promptFields } from './dialog.js';
import { h } from './dom.js';
import { parseTyped, printable, shortenName } from './names.js';
import { bytesOf } from './value.js';

/**
 * @typedef {string | { base64: string }} Text
 * @typedef {{
 *   path: string, section: { kind: string, unit: string, heads: string[] },
 *   reload: () => Promise<void>, fetchItem: (name: Uint8Array) => Promise<Text[] | undefined>,
 * }} Collection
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
async function sendChange({ path, section, reload }, body) {
  await post(`/${section.kind}/${path}`, { body });
  reload();
}

/**
 * formatValue returns the value or score of an item. It returns undefined for a missing item, and for a member of a set.
 * @param {Text[]} [item]
 */
const formatValue = (item) => (item?.[1] === undefined ? undefined : printable(bytesOf(item[1])));

/**
 * promptItem asks for a new item, or for the new value or score of the given one.
 * @type {(collection: Collection, item?: Text[]) => void}
 */
function promptItem(collection, item) {
  const { kind, unit, heads } = collection.section;
  const fields = heads.map((label, i) => ({ label, value: item && printable(bytesOf(item[i])), readonly: item && i === 0 }));
  const seen = new Map([[fields[0].value, formatValue(item)]]); // the values that the user has been shown, by the item's name
  promptFields(item ? `Edit a ${unit}` : `Add a ${unit}`, fields, async (/** @type {string} */ name, /** @type {string} */ value) => {
    const body = encodeUpdate(kind, name, value);
    const current = formatValue(await collection.fetchItem(parseTyped(name)));
    if (current !== seen.get(name)) {
      seen.set(name, current);
      collection.reload();
      const change = current === undefined ? 'has been removed. Press Store again to add it' : `holds “${shortenName(current)}”. Press Store again to replace that`;
      throw new Error(`Nothing was stored, because this ${unit} ${change}.`);
    }
    await sendChange(collection, body);
  });
}

/** @type {(collection: Collection, item: Text[]) => Promise<void>} */
async function removeItem(collection, item) {
  const [{ unit }, name] = [collection.section, bytesOf(item[0])];
  const shownName = shortenName(printable(name));
  if (!await confirmAction(`Remove this ${unit}?`, shownName, 'Remove')) return;
  const current = formatValue(await collection.fetchItem(name));
  if (current !== undefined && current !== formatValue(item)) {
    collection.reload();
    if (!await confirmAction(`This ${unit} has changed`, `${shownName} holds “${shortenName(current)}”.`, 'Remove anyway')) return;
  }
  await sendChange(collection, JSON.stringify({ remove: [item[0]] }));
}

/** @param {Collection} collection */
export const buildAddButton = (collection) => buildActionButton({ 'data-op': 'add-item' }, `Add ${collection.section.unit} …`, () => promptItem(collection));

/** @type {(collection: Collection, item: Text[]) => HTMLElement} */
export const buildItemActions = (collection, item) => h('div', { class: 'actions' },
  item.length > 1 && buildActionButton({ 'data-op': 'edit-item' }, 'Edit', () => promptItem(collection, item)),
  buildActionButton({ 'data-op': 'remove-item', class: 'danger' }, 'Remove', () => removeItem(collection, item)));
