import { chart, chartWidth } from './chart.js';
import { diagnosticCards, loadDiagnostics } from './diagnostics.js';
import { count, h, latency, rate } from './dom.js';
import { compareNames, joinNames } from './health.js';
import { aggregate, historyFeed, isReporting, nodesWithRedis, pointsOf, quantile, total } from './history.js';
import { decodeName } from './names.js';
import { getParam, setParams } from './route.js';
import { silentNodes } from './table.js';

export const title = 'Load';

let cursor = null;

// selectedNode returns the name of the node whose load is shown, or '' for all nodes.
const selectedNode = () => decodeName(getParam('node'));

export const load = (state) => Promise.all([historyFeed.update(), loadDiagnostics(state, selectedNode())]);

function charts(state) {
  const node = selectedNode();
  const fullWidth = chartWidth(1);
  const half = fullWidth > 700 ? chartWidth(2) : fullWidth;
  const onCursor = (time) => { cursor = time; state.draw(); };
  const history = aggregate(node, half / 3);
  const draw = (heading, fields, options) => chart({
    ...history, title: heading, cursor, onCursor, width: half, format: rate, ...options,
    lines: Object.entries(fields).map(([name, value]) => ({ name, points: pointsOf(history, value) })),
  });
  const perSecond = (field) => (b) => b[field] / history.size;
  const drawLatency = (heading, field) => draw(heading, { p50: (b) => quantile(b[field], 0.5), p99: (b) => quantile(b[field], 0.99) }, { log: true, format: latency });
  const halves = (...figures) => h('div', { class: half < fullWidth ? 'halves two' : 'halves' }, figures);
  const chosen = node ? [node] : state.nodes.nodes.filter((n) => n.member || n.silent === undefined).map((n) => n.name);
  const withoutRedis = chosen.filter((name) => isReporting(name) && !nodesWithRedis.has(name));
  const hasRedisLoad = history.list.some((b) => b.commands > 0 || b.connections > 0 || b.homeChanges > 0);
  return [
    h('div', { id: 'no-data' }, silentNodes(Object.fromEntries(chosen.filter((name) => !isReporting(name)).map((name) => [name, 'it does not respond'])), 'has no current data')),
    h('section', { class: 'stack', id: 'http' }, h('h2', { class: 'part' }, 'HTTP'),
      draw('Requests per second', { reads: (b) => total(b.reads) / history.size, writes: (b) => total(b.writes) / history.size }, { width: fullWidth }),
      halves(drawLatency('Read latency', 'reads'), drawLatency('Write latency', 'writes'),
        draw('Rejected or failed requests per second', { requests: perSecond('refused') }),
        draw('Stale replica replies per second', { replies: perSecond('stale') }))),
    h('section', { class: 'stack', id: 'redis' }, h('h2', { class: 'part' }, 'Redis'),
      withoutRedis.length > 0 && h('p', { class: 'muted' }, `There are no Redis statistics from ${joinNames(withoutRedis)}. A node reports them if it has a Redis port.`),
      !hasRedisLoad ? h('p', { class: 'muted' }, 'No Redis traffic was recorded.') : [
        draw('Commands per second', { reads: perSecond('redisReads'), writes: perSecond('redisWrites'), all: perSecond('commands') }, { width: fullWidth }),
        halves(drawLatency('Command latency', 'redisLatencies'),
          draw('Errors per second', { 'all errors': perSecond('errors'), 'cluster failures': perSecond('failures') }),
          draw('Clients', { connected: (b) => b.connections, blocked: (b) => b.blocked }, { format: count, integer: true }),
          draw('Changes of home (leader) per second', { changes: perSecond('homeChanges') })),
      ]),
  ];
}

function selectNode(name) {
  setParams({ node: encodeURIComponent(name) });
  document.querySelector('.pick select').focus(); // the draw has replaced the element
}

export function view(state) {
  const node = selectedNode();
  const names = new Set([...[...state.nodes.nodes].sort(compareNames).map((n) => n.name), node].filter(Boolean));
  const pick = h('label', { class: 'pick' }, 'Show ', h('select', { 'data-key': node, onchange: (event) => selectNode(event.target.value) },
    h('option', { value: '' }, 'all nodes'),
    [...names].map((name) => h('option', { value: name, selected: name === node }, name))));
  return [h('div', { class: 'head' }, h('h1', {}, 'Load'), pick), h('div', { class: 'stack' }, historyFeed.view(() => charts(state))), ...diagnosticCards(state)];
}
