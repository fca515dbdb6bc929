import { chart, chartWidth } from './chart.js';
import { h, latency, rate } from './dom.js';
import { compareNames } from './health.js';
import { aggregate, fetchHistory, nodeNames, quantile, total } from './history.js';

export const title = 'Load';

let node = ''; // name of the selected node, or '' for all nodes
let cursor = null;

export const load = fetchHistory;

export function view(state) {
  const fullWidth = chartWidth(1);
  const half = fullWidth > 700 ? chartWidth(2) : fullWidth;
  const onCursor = (time) => { cursor = time; state.draw(); };
  const history = aggregate(node, half / 3);
  const lines = (fields) => Object.entries(fields).map(([name, value]) => ({ name, points: history.list.map((b) => [b.time, value(b)]) }));
  const draw = (options) => chart({ ...history, cursor, onCursor, width: half, ...options });
  const perSecond = (n) => n / history.size;
  const pick = h('label', { class: 'pick' }, 'Show ', h('select', { onchange: (event) => { node = event.target.value; state.draw(); } },
    h('option', { value: '' }, 'all nodes'),
    nodeNames().map((name) => ({ name })).sort(compareNames).map(({ name }) => h('option', { value: name }, name))));
  return [
    h('div', { class: 'head' }, h('h1', {}, 'Load'), pick),
    draw({ title: 'Requests per second', width: fullWidth, format: rate, lines: lines({ reads: (b) => perSecond(total(b.reads)), writes: (b) => perSecond(total(b.writes)) }) }),
    h('div', { class: half < fullWidth ? 'halves two' : 'halves' },
      draw({ title: 'Read latency', log: true, format: latency, lines: lines({ p50: (b) => quantile(b.reads, 0.5), p99: (b) => quantile(b.reads, 0.99) }) }),
      draw({ title: 'Write latency', log: true, format: latency, lines: lines({ p50: (b) => quantile(b.writes, 0.5), p99: (b) => quantile(b.writes, 0.99) }) }),
      draw({ title: 'Rejected or failed requests per second', format: rate, lines: lines({ requests: (b) => perSecond(b.refused) }) }),
      draw({ title: 'Stale replica replies per second', format: rate, lines: lines({ replies: (b) => perSecond(b.stale) }) })),
    h('p', { class: 'muted' }, 'The charts cover HTTP requests for up to the last hour. Redis commands are not counted.'),
  ];
}
