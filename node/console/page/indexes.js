// @ts-check
// The Data page's list of a bucket's secondary indexes, and the form that queries one.
import { Feed, get } from './api.js';
import { count, h } from './dom.js';
import { statusIcon } from './icons.js';
import { decodeName, parseTyped, percentEncode } from './names.js';
import { preview } from './preview.js';
import { getParam, setParams } from './route.js';
import { silentNodes, table } from './table.js';
import { bytesOf, textOf } from './value.js';

/**
 * @typedef {{
 *   name: string, json: string, type: string, per_group?: boolean, unique?: boolean, ready: boolean, progress: number, skipped?: number,
 * }} Index
 */

const inputs = { group: 'Key group', equals: 'Equals', start: 'From', end: 'Below' };
const queryParams = ['index', ...Object.keys(inputs), 'order'];

const feed = new Feed(2, (/** @type {string} */ bucket) => get(`/buckets/${bucket}/indexes`));

/** @param {string} bucket */
export const loadIndexes = (bucket) => feed.update(bucket);

/** @returns {Index | undefined} */
export const findQueriedIndex = () => feed.value?.indexes.find((/** @type {Index} */ index) => index.name === decodeName(getParam('index')));

/**
 * needsGroup reports whether the queried index can only be searched within a named key group.
 * @param {string} bucket
 */
export const needsGroup = (bucket) => Boolean(findQueriedIndex()?.per_group) && !bucket.endsWith('~one');

// formatQuery returns the query in the page's address as parameters for a listing, or '' if there is none.
export const formatQuery = () => (getParam('index') && queryParams.filter(getParam).map((name) => `${name}=${getParam(name)}`).join('&'));

/**
 * setQuery replaces the query in the page's address.
 * @param {Record<string, string>} query
 */
const setQuery = (query) => setParams({ ...Object.fromEntries([...queryParams, 'page', 'whole'].map((name) => [name, ''])), ...query });

/**
 * previewField shows the indexed field of each of a key's values.
 * @type {(index: Index, values: { data?: string | { base64: string } }[]) => unknown}
 */
export function previewField({ json: pointer }, values) {
  /** @type {(name: string, value: unknown, context?: { source: string }) => unknown} */
  const keepDigits = (_, value, context) => (typeof value === 'number' ? context?.source ?? String(value) : value);
  return values.map(({ data = '' }) => {
    try {
      const field = pointer.split('/').slice(1).map((name) => name.replaceAll('~1', '/').replaceAll('~0', '~'))
        .reduce((parent, name) => parent[name], JSON.parse(textOf(bytesOf(data)) ?? '', keepDigits));
      return preview(bytesOf([field].flat().filter((item) => typeof item === 'string').join(', ')), 300);
    } catch {
      return null; // a sibling need not be JSON, or have the field
    }
  });
}

/** @type {(index: Index, isPartial: boolean) => unknown[]} */
function describeState({ ready, progress }, isPartial) {
  if (ready) return isPartial ? [statusIcon('warn'), ' ready on the nodes that respond'] : [statusIcon('ok'), ' ready'];
  return [statusIcon('warn'), ` building, ${Math.min(99, Math.floor(100 * progress))}% `, h('progress', { value: progress, 'aria-label': 'Built' })];
}

/** @type {(index: Index, isPartial: boolean) => unknown[]} */
const buildRow = (index, isPartial) => [
  index.name, h('code', {}, index.json), [index.type, index.per_group && 'per key group', index.unique && 'unique'].filter(Boolean).join(', '),
  describeState(index, isPartial), index.skipped ? count(index.skipped) : '–',
  h('div', { class: 'actions' }, h('button', {
    'data-op': 'query', disabled: !index.ready, onclick: () => setQuery({ index: percentEncode(bytesOf(index.name)) }),
  }, 'Query')),
];

// buildIndexCard returns nothing for a bucket without indexes, and for a token or a node that cannot list them.
export function buildIndexCard() {
  const isHidden = feed.error ? [400, 403, 404].includes(feed.error.status) : !feed.value?.indexes.length;
  return !isHidden && h('section', { class: 'card', id: 'indexes' }, h('h2', {}, 'Indexes'),
    feed.view((/** @type {{ indexes: Index[], unheard?: string[] }} */ { indexes, unheard = [] }) => [
      table(['Index', 'Field', 'Type', 'State', 'Skipped keys', ''], indexes.map((index) => buildRow(index, unheard.length > 0))),
      silentNodes(Object.fromEntries(unheard.map((name) => [name, 'it has not reported its builds'])), 'is not included'),
    ]));
}

/** @param {SubmitEvent} event */
function submitQuery(event) {
  event.preventDefault();
  const fields = [...new FormData(/** @type {HTMLFormElement} */ (event.target))];
  setQuery({ index: getParam('index'), ...Object.fromEntries(fields.map(([name, text]) => [name, percentEncode(parseTyped(String(text)))])) });
}

/** @param {string} bucket */
export function buildQueryForm(bucket) {
  const shown = Object.entries(inputs).filter(([name]) => name !== 'group' || needsGroup(bucket));
  return h('form', { class: 'query', onsubmit: submitQuery, role: 'search' },
    h('div', { class: 'controls', 'data-keep': true, 'data-key': `${formatQuery()} ${shown.length}` },
      shown.map(([name, label]) => h('label', {}, `${label} `,
        h('input', { name, value: decodeName(getParam(name)), size: 14, spellcheck: 'false', autocapitalize: 'off' }))),
      h('label', {}, h('input', { type: 'checkbox', name: 'order', value: 'desc', checked: getParam('order') === 'desc' }), ' Highest first'),
      h('span', {}, h('button', { class: 'main' }, 'Query'), h('button', { type: 'button', onclick: () => setQuery({}) }, 'List all keys'))));
}
