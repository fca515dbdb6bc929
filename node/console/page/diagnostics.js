// The cards of the Load page that help to find the cause of load: hot keys, the slow log and the log level.
import { Feed, get, nodePath, request } from './api.js';
import { runAction, showToast } from './dialog.js';
import { clock, count, h, latency, rate } from './dom.js';
import { joinNames, respondingMembers } from './health.js';
import { percentEncode, printable, shortenName } from './names.js';
import { silentNodes, table } from './table.js';
import { bytesOf } from './value.js';
import { describeQuorum, describeWait } from './waterfall.js';

const levels = ['debug', 'info', 'warn', 'error'];
const timeout = 3000; // milliseconds; a node that hangs must not hold up the page

const hotKeys = new Feed(4, (path) => get(path, { timeout }));
const slowLog = new Feed(4, (path) => get(path, { timeout }));
const logLevels = new Feed(15, (...names) => Promise.all(names.map(async (name) => (
  { name, ...await get(nodePath(name, '/log-level'), { timeout }).catch((error) => ({ error })) }))));

// loadDiagnostics fetches the data of the named node, or of all nodes if node is empty.
export function loadDiagnostics(state, node) {
  const pathOf = (route, limit) => (node ? nodePath(node, `${route}?limit=${limit}&self=true`) : `${route}?limit=${limit}`);
  return Promise.all([
    hotKeys.update(pathOf('/hotkeys', 10)), slowLog.update(pathOf('/slowlog', 20)),
    logLevels.update(...(node ? [node] : respondingMembers(state.nodes).map((n) => n.name))),
  ]);
}

export const keyLink = (bucket, key) => h('a', { class: 'name', href: `#/key/${bucket}/${percentEncode(bytesOf(key))}` }, `${bucket}/${shortenName(printable(bytesOf(key)))}`);

function hotKeysCard() {
  return h('section', { class: 'card wide', id: 'hotkeys' }, h('h2', {}, 'Hot keys', h('small', {}, 'estimated from samples of the last minute')),
    hotKeys.view(({ keys, silent }) => [
      keys?.length > 0 ? table(['Key', 'Reads per second', 'Writes per second', 'Samples'], keys.map((k) => [keyLink(k.bucket, k.key), rate(k.reads_per_second), rate(k.writes_per_second), count(k.samples)]))
        : h('p', { class: 'muted' }, 'No requests were sampled in the buckets that you may read.'),
      silentNodes(silent, 'is not included'),
    ]));
}

function slowRow(entry) {
  const [key, ...others] = entry.keys ?? [];
  return [
    clock(Date.parse(entry.at) / 1000), latency(entry.microseconds / 1e6), entry.node,
    [entry.command, entry.status && ` (${entry.status})`, entry.pipelined && ` (pipeline of ${count(entry.pipelined)})`, ' ', h('small', {}, describeQuorum(entry))],
    key === undefined ? entry.bucket ?? '–' : [keyLink(entry.bucket, key), others.length > 0 && ` and ${others.length} more`],
    describeWait(entry) || '–',
    h('span', { class: 'name' }, h('span', { class: 'address' }, entry.client || '–'),
      entry.client_name && ` ${printable(bytesOf(entry.client_name))}`,
      entry.traceparent && h('small', { title: `traceparent ${entry.traceparent}` }, `trace ${entry.traceparent.split('-')[1]}`)),
  ];
}

function slowLogCard() {
  const thresholds = [...new Set(Object.values(slowLog.value?.thresholds ?? {}))];
  return h('section', { class: 'card wide', id: 'slowlog' }, h('h2', {}, 'Slow log', thresholds.length > 0 && h('small', {}, `the latest requests that took longer than ${thresholds.join(' or ')}`)),
    slowLog.view(({ entries, silent }) => [
      entries?.length > 0 ? table(['Time', 'Duration', 'Node', 'Request', 'Key', 'Waited longest for', 'Client'], entries.map(slowRow))
        : h('p', { class: 'muted' }, 'No slow requests were recorded in the buckets that you may read.'),
      silentNodes(silent, 'is not included'),
    ]));
}

async function setLevel(state, names, level) {
  const results = await Promise.allSettled(names.map((name) => request('PUT', nodePath(name, '/log-level'), { body: JSON.stringify({ level }) })));
  const failed = names.filter((_, i) => results[i].reason);
  if (failed.length > 0) showToast(`The log level of ${joinNames(failed)} was not changed: ${results.find((r) => r.reason).reason.message}`, true);
  else showToast(`The log level of ${joinNames(names)} is ${level}`);
  logLevels.expire();
  await state.refresh();
}

function logLevelCard(state) {
  const buttons = (nodes) => h('span', { class: 'choice' }, levels.map((level) => h('button', {
    'aria-pressed': String(nodes.every((n) => n.level === level)), 'data-op': level,
    onclick: (event) => runAction(event.currentTarget, () => setLevel(state, nodes.map((n) => n.name), level)),
  }, level)));
  return h('section', { class: 'card wide', id: 'log-level' }, h('h2', {}, 'Log level', h('small', {}, 'a change lasts until the node restarts')),
    logLevels.view((nodes) => {
      const known = nodes.filter((n) => !n.error);
      const rows = nodes.map((n) => [n.name, n.error ? h('span', { class: 'muted' }, n.error.message) : buttons([n])]);
      return table(['Node', 'Level'], known.length > 1 ? [['All nodes', buttons(known)], ...rows] : rows);
    }));
}

export const diagnosticCards = (state) => [hotKeysCard(), slowLogCard(), logLevelCard(state)];
