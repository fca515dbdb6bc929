// @ts-check
// The faults of a development cluster: the Cluster page's card that causes them, and every page's notice of those in force.
import { get, post } from './api.js';
import { buildActionButton, confirmAction, showToast } from './dialog.js';
import { count, h } from './dom.js';
import { joinNames } from './health.js';

/**
 * A Process is a node under "starling dev". Two nodes can reach each other only if they are on the same side.
 * @typedef {{ name: string, state: string, side?: number, delay_ms?: number, anti_entropy_off?: boolean }} Process
 * @typedef {{ nodes: { node: string }, processes: Process[], draw: () => void, refresh: () => Promise<void> }} State
 */

/** @type {Set<string>} */
const selected = new Set();
let delay = '200ms';

/**
 * fetchProcesses returns nothing to a user who is not an admin. That user sees the pages without faults and their buttons.
 * @returns {Promise<Process[]>}
 */
export const fetchProcesses = () => get('/dev').catch(() => []);

/** @param {Process[]} processes */
function describeFaults(processes) {
  const sides = [...new Set(processes.map((p) => p.side ?? 0))].map((side) => processes.filter((p) => (p.side ?? 0) === side).map((p) => p.name).join(', '));
  return [
    ...(sides.length > 1 ? [`The network is partitioned into ${joinNames(sides.map((side) => `(${side})`))}.`] : []),
    ...processes.filter((p) => p.delay_ms).map((p) => `${p.name} is slowed by ${count(p.delay_ms)} ms.`),
  ];
}

/** @type {(state: State, path: string, outcome: string) => Promise<void>} */
async function applyOperation(state, path, outcome) {
  await post(`/dev/${path}`, { timeout: 60000 });
  selected.clear();
  showToast(outcome);
  state.processes = await fetchProcesses(); // a whole poll would first wait for the nodes that were just cut off
  setTimeout(state.draw); // after runAction has enabled the button again
}

/** @type {(state: State, name: string) => Promise<void>} */
async function wipeNode(state, name) {
  if (!await confirmAction(`Wipe ${name}?`, `This kills ${name}, deletes all its data, and starts it again. It then copies its keys from the other replicas. A key without another replica is lost permanently.`, 'Wipe')) return;
  showToast(`Wiping ${name} …`);
  await applyOperation(state, `wipe/${name}`, `${name} has restarted with an empty disk`).catch((error) => {
    if (error.status !== 0 || name !== state.nodes.node) throw error; // the node that serves the page is killed before it can respond
  });
}

/** @param {State} state */
const buildHealButton = (state) => buildActionButton({ 'data-op': 'heal', disabled: describeFaults(state.processes).length === 0 }, 'Heal',
  () => applyOperation(state, 'heal', 'The network is healed'));

/** @param {State} state */
export function buildFaultNotice(state) {
  const faults = describeFaults(state.processes);
  if (state.processes.some((p) => p.anti_entropy_off)) faults.push('Anti-entropy is off until you run “starling dev anti-entropy on”.');
  return h('section', { class: 'notice warn head', id: 'faults-in-force', hidden: faults.length === 0 },
    h('span', {}, h('strong', {}, 'Faults in force. '), faults.join(' '), h('span', { class: 'muted' }, ` This page shows what ${state.nodes.node} sees.`)),
    buildHealButton(state));
}

/** @param {State} state */
export function buildFaultCard(state) {
  const all = state.processes.map((p) => p.name);
  const names = all.filter((name) => selected.has(name));
  const subject = `${joinNames(names)} ${names.length === 1 ? 'is' : 'are'}`;
  const toggle = (/** @type {string} */ name) => {
    if (!selected.delete(name)) selected.add(name);
    state.draw();
  };
  const readDelay = (/** @type {{ target: HTMLInputElement }} */ event) => { delay = event.target.value.trim(); };
  return all.length > 0 && h('section', { class: 'card', id: 'faults' },
    h('h2', {}, 'Faults', h('small', {}, 'select nodes, and then what happens to them')),
    h('div', { class: 'controls' },
      h('span', { class: 'choice', role: 'group', 'aria-label': 'Nodes' }, all.map((name) => h('button', { 'aria-pressed': String(selected.has(name)), 'data-select': name, onclick: () => toggle(name) }, name))),
      buildActionButton({ 'data-op': 'partition', disabled: names.length === 0 || names.length === all.length }, 'Partition from the rest',
        () => applyOperation(state, `partition/${names.join()}`, `${subject} cut off from the other nodes`)),
      h('span', {},
        buildActionButton({ 'data-op': 'slow', disabled: names.length === 0 }, 'Slow by',
          () => applyOperation(state, `slow/${names.join()}?delay=${encodeURIComponent(delay)}`, `${subject} slowed by ${delay}`)),
        ' ', h('input', { 'data-keep': true, 'aria-label': 'Delay', value: delay, size: 6, oninput: readDelay })),
      buildActionButton({ 'data-op': 'wipe', class: 'danger', disabled: names.length !== 1, title: 'Deletes the data of one node' }, 'Wipe …', () => wipeNode(state, names[0])),
      buildHealButton(state)));
}
