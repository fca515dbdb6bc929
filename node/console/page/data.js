// The Data page: the list of buckets at #/data, and the keys of a bucket at #/data/BUCKET or #/data/BUCKET/PREFIX.
import { Feed, get } from './api.js';
import { countItems, nameKind } from './contents.js';
import { bytes, count, duration, h, plural } from './dom.js';
import { deletionCards, isDeleting, startDeletion } from './drop.js';
import { buildIndexCard, buildQueryForm, findQueriedIndex, formatQuery, loadIndexes, needsGroup, previewField } from './indexes.js';
import { checkAddressable, decodeName, parseTyped, percentEncode, printable, shellQuote, shortenName, splitPath } from './names.js';
import { getNumberParam, getParam, route, setParams } from './route.js';
import { encodeCursor, Pager, pageControls, pageSize, silentNodes, table } from './table.js';
import { bytesOf } from './value.js';

export const title = 'Data';

const buckets = new Feed(10, get);
let listing = { id: '', pager: null };

async function fetchKeys(bucket, query, after) {
  checkAddressable(bucket);
  const { entries = [], next } = await get(`/kv/${bucket}?${query}&limit=${2 * pageSize}${after && `&after=${after}`}`);
  return { rows: entries.map((entry) => ({ holds: [], values: [], ...entry, key: bytesOf(entry.key) })), next: encodeCursor(next) };
}

// openListing returns the pager for the keys that the address selects, either by their prefix or with an index.
function openListing(bucket, prefix, redraw) {
  const query = formatQuery() ? `${formatQuery()}&include=values` : `prefix=${prefix}&include=metadata`;
  const id = `${route.visit} ${query}`;
  if (listing.id !== id) listing = { id, pager: new Pager('page', (after) => fetchKeys(bucket, query, after), redraw) };
  return listing.pager;
}

let isCounting = false;

// countNextKey fetches the sizes of one key's collections, which a listing lacks. The redraw then calls it for the next
// key, so only keys in view are counted, one at a time.
async function countNextKey(bucket, entries, redraw) {
  const entry = entries.find((e) => e.holds.length > 0 && !e.counts);
  if (!entry || isCounting) return;
  isCounting = true;
  entry.counts = await Promise.all(entry.holds.map((kind) => countItems({ bucket, name: percentEncode(entry.key) }, kind).catch(() => 'unknown')));
  isCounting = false;
  redraw();
}

function describeKey(bucket, { key, values, holds, counts, expires }) {
  const path = `${bucket}/${percentEncode(key)}`;
  const types = holds.map(nameKind);
  const sizes = [...counts ?? holds.map(() => '…')];
  if (values.length > 0) {
    types.unshift(values.length > 1 ? h('a', { href: `#/siblings/${path}` }, `${values.length} siblings`)
      : ['value', values[0].content_type && h('small', { class: 'muted name' }, ` ${printable(bytesOf(values[0].content_type)).split(';')[0]}`)]);
    sizes.unshift(bytes(values.reduce((sum, v) => sum + (v.length ?? bytesOf(v.data ?? '').length), 0)));
  }
  const left = (new Date(expires) - Date.now()) / 1000;
  return [h('a', { class: 'name', href: `#/key/${path}`, title: printable(key) }, shortenName(printable(key))), types.map((type, i) => [i > 0 && ', ', type]), sizes.join(', '),
    expires ? h('span', { title: new Date(expires).toLocaleString() }, left > 0 ? duration(left) : 'expired') : h('span', { class: 'muted' }, 'none')];
}

export function load() {
  const [bucket] = splitPath(route.path);
  return Promise.all([buckets.update('/buckets?usage=true'), bucket && loadIndexes(bucket)]);
}

const approximately = (usage) => (usage.exact ? '' : '~');

function sizeOf({ usage, quota }) {
  const size = approximately(usage) + bytes(usage.bytes);
  return quota ? `${size} of ${bytes(quota)} (${Math.floor(100 * usage.bytes / quota)}%)` : size;
}

function propertiesOf(b) {
  if (b.defaults) return 'defaults';
  return [b.policy === 'lww' ? 'last write wins' : b.policy, b.home && 'linearizable', b.replicas_only && 'replicas only',
    ...['n', 'r', 'w', 'ttl', 'home_zone', 'reap_after'].map((name) => b[name] && `${name}=${b[name]}`)].filter(Boolean).join(', ');
}

function bucketsCard() {
  return h('section', { class: 'card', id: 'buckets' }, buckets.view(({ buckets: all, silent }) => {
    const offset = getNumberParam('offset') < all.length ? getNumberParam('offset') : 0;
    const shown = all.slice(offset, offset + pageSize);
    return [
      all.length === 0 ? h('p', { class: 'muted' }, 'There are no buckets that you may read. A bucket appears when its first key is written.') : [
        table(['Bucket', 'Keys', 'Size', 'Properties'], shown.map((b) => [
          h('a', { class: 'name', href: `#/data/${b.bucket}` }, b.bucket), approximately(b.usage) + count(b.usage.keys), sizeOf(b), propertiesOf(b),
        ])),
        all.length > pageSize && pageControls({
          param: 'offset', offset, shown: shown.length, total: all.length,
          previous: offset > 0 ? Math.max(0, offset - pageSize) : undefined, next: offset + pageSize < all.length ? offset + pageSize : undefined,
        }),
        h('p', { class: 'muted note' }, all.some((b) => !b.usage.exact) && 'A ~ before a number marks an estimate from a sample. ',
          'The size counts names and values once, so it differs from the space on disk.'),
      ],
      silentNodes(silent, 'did not count its keys'),
    ];
  }));
}

function prefixForm(bucket, prefix) {
  const submit = (event) => {
    event.preventDefault();
    const typed = percentEncode(parseTyped(new FormData(event.target).get('prefix')));
    location.hash = `#/data/${bucket}${typed && `/${typed}`}`;
  };
  return h('form', { class: 'search', onsubmit: submit, role: 'search' },
    h('div', { 'data-keep': true, 'data-key': `${bucket}/${prefix}` },
      h('label', {}, 'Prefix ', h('input', { name: 'prefix', value: decodeName(prefix), size: 24, spellcheck: 'false', autocapitalize: 'off' })),
      h('button', { class: 'main' }, 'List')));
}

// commandsCard shows the commands that need the operator's files, and therefore cannot run in a browser.
function commandsCard(nodes, bucket, prefix) {
  const address = nodes.nodes.find((n) => n.name === nodes.node)?.client_addr;
  const flags = `${address ? `--endpoint ${shellQuote(address)} ` : ''}${nodes.access === 'closed' ? '--token-file FILE ' : ''}`;
  const [name, file] = [shellQuote(bucket), shellQuote(`./${bucket}.jsonl`)];
  const command = (label, text) => [h('dt', {}, label), h('dd', {}, h('code', {}, text))];
  return h('section', { class: 'card', id: 'commands' }, h('h2', {}, 'Export, import and restore'),
    h('dl', { class: 'commands' },
      command('Export the bucket', `starling export ${flags}${bucket.startsWith('-') ? '-- ' : ''}${name} > ${file}`),
      command('Import into the bucket', `starling import ${flags}--bucket=${name} ${file}`),
      // A shell would cut the prefix at a NUL byte, and the command would then restore too much.
      !prefix.includes('%00') && command(`Restore ${prefix ? 'these keys' : 'the bucket'}`,
        `starling backup restore REPO ${flags}--deleted --bucket=${name}${prefix && ` --prefix=${shellQuote(prefix)}`} --dry-run`)),
    h('p', { class: 'muted note' }, 'Replace REPO with your backup repository. Remove --dry-run to restore the keys, after you have read the preview.'));
}

function bucketView(state, bucket, prefix) {
  const entry = buckets.value?.buckets.find((b) => b.bucket === bucket);
  const pager = openListing(bucket, prefix, state.draw);
  const [isQuery, index] = [formatQuery() !== '', findQueriedIndex()];
  const lacksGroup = needsGroup(bucket) && !getParam('group');
  const { page, path } = route;
  const onEnd = () => {
    buckets.expire();
    listing.id = '';
    if (route.page === page && route.path === path && getParam('page')) setParams({ page: '' }); // the rows before this page are gone
    state.draw();
    state.refresh();
  };
  const remove = () => startDeletion({ bucket, prefix, estimate: prefix ? undefined : entry?.usage.keys, redraw: state.draw, onEnd });
  const showKeys = (entries) => {
    countNextKey(bucket, entries, state.draw);
    return table(['Key', 'Type', 'Size', 'TTL'].toSpliced(1, 0, ...(index ? [index.json] : [])),
      entries.map((e) => describeKey(bucket, e).toSpliced(1, 0, ...(index ? [previewField(index, e.values)] : []))));
  };
  return [
    h('div', { class: 'head' }, h('h1', { class: 'name' }, h('a', { href: '#/data' }, 'Buckets'), ' / ', decodeName(bucket)),
      entry && h('span', { class: 'muted' }, `${approximately(entry.usage)}${plural(entry.usage.keys, 'key')}, ${approximately(entry.usage)}${bytes(entry.usage.bytes)}; ${propertiesOf(entry)}`)),
    h('div', { class: 'head', hidden: isQuery }, prefixForm(bucket, prefix),
      h('button', { class: 'danger', 'data-op': 'delete', disabled: isDeleting(bucket) || !(pager.rows.length > 0 || (entry && !prefix)), onclick: remove }, prefix ? 'Delete keys with this prefix …' : 'Delete bucket …')),
    ...deletionCards(bucket),
    buildIndexCard(),
    h('section', { class: 'card', id: 'keys', 'data-key': 'keys' }, h('h2', { class: 'name' }, isQuery ? `Keys by ${decodeName(getParam('index'))}` : 'Keys'),
      isQuery && buildQueryForm(bucket),
      lacksGroup ? h('p', { class: 'muted' }, 'Enter a key group, such as acme for keys that begin with {acme}.')
        : pager.view(showKeys, isQuery ? 'No key matches.' : prefix ? 'No key begins with this prefix.' : 'This bucket has no keys.')),
    commandsCard(state.nodes, bucket, prefix),
  ];
}

export function view(state) {
  const [bucket, prefix] = splitPath(route.path);
  return bucket ? bucketView(state, bucket, prefix) : [h('h1', {}, 'Buckets'), ...deletionCards(), bucketsCard()];
}
