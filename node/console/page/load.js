import { chart, chartWidth } from './chart.js';
import { diagnosticCards, loadDiagnostics } from './diagnostics.js';
import { count, h, latency, rate } from './dom.js';
import { compareNames, joinNames } from './health.js';
import { aggregate, historyFeed, nodesWithRedis, quantile, total } from './history.js';

export const title = 'Load';

let node = ''; // name of the selected node, or '' for all nodes
let cursor = null;

export const load = (state) => Promise.all([historyFeed.update(), loadDiagnostics(state, node)]);

function charts(state) {
  const fullWidth = chartWidth(1);
  const half = fullWidth > 700 ? chartWidth(2) : fullWidth;
  const onCursor = (time) => { cursor = time; state.draw(); };
  const history = aggregate(node, half / 3);
  const draw = (heading, fields, options) => chart({
    ...history, title: heading, cursor, onCursor, width: half, format: rate, ...options,
    lines: Object.entries(fields).map(([name, value]) => ({ name, points: history.list.map((b) => [b.time, value(b)]) })),
  });
  const perSecond = (field) => (b) => b[field] / history.size;
  const drawLatency = (heading, field) => draw(heading, { p50: (b) => quantile(b[field], 0.5), p99: (b) => quantile(b[field], 0.99) }, { log: true, format: latency });
  const halves = (...figures) => h('div', { class: half < fullWidth ? 'halves two' : 'halves' }, figures);
  const chosen = state.nodes.nodes.filter((n) => (node ? n.name === node : n.silent === undefined)).map((n) => n.name);
  const withoutRedis = chosen.filter((name) => !nodesWithRedis.has(name));
  return [
    h('section', { class: 'stack', id: 'http' }, h('h2', { class: 'part' }, 'HTTP'),
      draw('Requests per second', { reads: (b) => total(b.reads) / history.size, writes: (b) => total(b.writes) / history.size }, { width: fullWidth }),
      halves(drawLatency('Read latency', 'reads'), drawLatency('Write latency', 'writes'),
        draw('Rejected or failed requests per second', { requests: perSecond('refused') }),
        draw('Stale replica replies per second', { replies: perSecond('stale') }))),
    h('section', { class: 'stack', id: 'redis' }, h('h2', { class: 'part' }, 'Redis'),
      withoutRedis.length > 0 && h('p', { class: 'muted' }, `There are no Redis statistics from ${joinNames(withoutRedis)}. A node reports them if it has a Redis port.`),
      withoutRedis.length < chosen.length && [
        draw('Commands per second', { reads: perSecond('redisReads'), writes: perSecond('redisWrites'), all: perSecond('commands') }, { width: fullWidth }),
        halves(drawLatency('Command latency', 'redisLatencies'),
          draw('Errors per second', { 'all errors': perSecond('errors'), 'cluster failures': perSecond('failures') }),
          draw('Clients', { connected: (b) => b.connections, blocked: (b) => b.blocked }, { format: count, integer: true }),
          draw('Changes of home (leader) per second', { changes: perSecond('homeChanges') })),
      ]),
  ];
}

export function view(state) {
  const pick = h('label', { class: 'pick' }, 'Show ', h('select', { onchange: (event) => { node = event.target.value; state.draw(); state.refresh(); } },
    h('option', { value: '' }, 'all nodes'),
    [...state.nodes.nodes].sort(compareNames).map(({ name }) => h('option', { value: name, selected: name === node }, name))));
  return [h('div', { class: 'head' }, h('h1', {}, 'Load'), pick), h('div', { class: 'stack' }, historyFeed.view(() => charts(state))), ...diagnosticCards(state)];
}
