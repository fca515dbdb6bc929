import { get, request } from './api.js';
import { confirmAction, runAction, showToast } from './dialog.js';
import { ago, bytes, h, plural } from './dom.js';
import { decodeKeyPath } from './names.js';
import { parseParts, preview, textOf } from './value.js';

export const title = 'Siblings';

// storedHeader matches the headers that are stored with a value.
const storedHeader = /^(content-type|content-encoding|x-starling-meta-.+)$/;

let keys = null;
let current = { path: '', values: [], context: '' };

export async function load(state) {
  keys = (await get('/siblings')).siblings;
  if (state.route[1] !== current.path) await fetchValues(state.route[1]);
}

// fetchValues fetches a key's siblings, and the causal context with which a write replaces exactly these siblings.
async function fetchValues(path) {
  if (!path) {
    current = { path: '', values: [], context: '' };
    return;
  }
  const response = await request('GET', `/kv/${path}`, { headers: { Accept: 'multipart/mixed' } }); // JSON cannot carry metadata that is not UTF-8
  const parts = response.status === 300 ? parseParts(new Uint8Array(await response.arrayBuffer())) : [];
  const skew = Date.now() - (Date.parse(response.headers.get('Date')) || Date.now()); // how far the browser's clock is ahead of the node's
  const values = parts.map(({ headers, data }) => ({
    data,
    modified: headers.get('Last-Modified'),
    expires: headers.has('X-Starling-Expires') ? Date.parse(headers.get('X-Starling-Expires')) + skew : Infinity,
    headers: Object.fromEntries([...headers].filter(([name]) => storedHeader.test(name))),
  }));
  current = { path, values, context: response.headers.get('X-Starling-Context') };
}

// ttlQuery returns the query that makes a new value expire at the given time. Nodes accept 1 s to 10 years.
function ttlQuery(expires) {
  if (expires === Infinity) return '';
  return `?ttl=${Math.min(Math.max(expires - Date.now(), 1000), 10 * 365 * 24 * 3600 * 1000)}ms`;
}

// mergedValue returns a value that consists of text, with the headers that all siblings agree on, and with the latest of their expiry times.
function mergedValue(text, values) {
  const shared = Object.entries(values[0].headers).filter(([name, value]) => values.every((v) => v.headers[name] === value));
  return {
    data: new TextEncoder().encode(text),
    headers: { 'content-type': 'text/plain', ...Object.fromEntries(shared) },
    expires: Math.max(...values.map((v) => v.expires)),
  };
}

async function replaceSiblings(state, value, description) {
  const { path, values, context } = current;
  const name = decodeKeyPath(path);
  if (!await confirmAction(`Replace ${plural(values.length, 'value')} of ${name}?`, `The key ${name} will hold only ${description}. The other values will be deleted permanently.`, 'Replace')) return;
  const headers = { ...value.headers, 'X-Starling-Context': context };
  const response = await request('PUT', `/kv/${path}${ttlQuery(value.expires)}`, { body: value.data, headers });
  const left = Number(response.headers.get('X-Starling-Siblings') ?? 1);
  if (left > 1) {
    showToast(`${name} has ${left} values, because another client wrote to it concurrently`, true);
    await fetchValues(path);
  } else {
    showToast(`${name} has one value`);
    location.hash = '#/siblings';
  }
  await state.refresh();
}

function mergeCard(state) {
  const { path, values } = current;
  if (values.length === 0) return h('section', { class: 'card' }, h('h2', {}, decodeKeyPath(path)), h('p', { class: 'muted' }, 'This key has no siblings anymore.'));
  const texts = values.map((v) => textOf(v.data));
  const merge = (event) => {
    event.preventDefault();
    const text = new FormData(event.target).get('merged');
    runAction(event.submitter, () => replaceSiblings(state, mergedValue(text, values), 'the merged value'));
  };
  return h('section', { class: 'card', 'data-key': path },
    h('h2', {}, decodeKeyPath(path)),
    h('div', { class: 'values' }, values.map((v, i) => h('article', {},
      preview(v.data),
      h('p', { class: 'muted' }, [bytes(v.data.length), v.headers['content-type'], ago(v.modified), v.expires !== Infinity && `expires ${new Date(v.expires).toLocaleString()}`].filter(Boolean).join(', ')),
      h('button', { onclick: (event) => runAction(event.currentTarget, () => replaceSiblings(state, v, `value ${i + 1} of ${values.length}`)) }, 'Keep this one')))),
    texts.every((t) => t !== null) && h('form', { class: 'merge', onsubmit: merge },
      h('div', { 'data-keep': true }, h('label', {}, 'Or write a merged value', h('textarea', { name: 'merged', rows: 4, spellcheck: 'false' }, [...new Set(texts)].join('\n')))),
      h('div', { class: 'buttons' }, h('button', { class: 'main' }, 'Store'))));
}

export function view(state) {
  return [
    h('h1', {}, 'Keys with siblings'),
    h('p', { class: 'muted' }, 'Siblings are conflicting values from concurrent writes, where neither client had seen the other’s value. All are kept until a write replaces them.'),
    h('div', { class: current.path && 'pair even' },
      h('section', { class: 'card' }, keys === null ? h('p', { class: 'muted' }, 'Loading …')
        : keys.length === 0 ? h('p', { class: 'muted' }, 'No keys have siblings.')
          : h('ul', { class: 'keys-list' }, keys.map((k) => {
            const path = `${encodeURIComponent(k.bucket)}/${k.key}`;
            return h('li', {}, h('a', { href: `#/siblings/${path}`, 'aria-current': path === current.path && 'true' }, decodeKeyPath(path)), h('span', { class: 'muted' }, `${k.values} values, ${ago(k.since)}`));
          }))),
      current.path && mergeCard(state)),
  ];
}
