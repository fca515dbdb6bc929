import { svg } from './dom.js';
import { compareNames, nodeStatus, membersOf } from './health.js';

const [width, height, radius, thickness] = [340, 300, 112, 24];
const gap = { node: 0.02, zone: 0.03 }; // maximum gaps between arcs, as fractions of the circle

const pointAt = (turn, r) => {
  const angle = 2 * Math.PI * (turn - 0.25);
  return [width / 2 + r * Math.cos(angle), height / 2 + r * Math.sin(angle)].map((v) => v.toFixed(1));
};

function arc(from, to, r) {
  if (to - from > 0.999) to = from + 0.999; // SVG draws nothing for an arc that ends where it starts
  return `M${pointAt(from, r)}A${r} ${r} 0 ${to - from > 0.5 ? 1 : 0} 1 ${pointAt(to, r)}`;
}

const truncate = (name, maxLength) => (name.length > maxLength ? `${name.slice(0, maxLength - 1)}…` : name);

function label(turn, r, text, name) {
  const [x, y] = pointAt(turn, r);
  const side = Math.cos(2 * Math.PI * (turn - 0.25));
  const anchor = name !== 'name' || Math.abs(side) < 0.3 ? 'middle' : side > 0 ? 'start' : 'end';
  return svg('text', { x, y, 'text-anchor': anchor, 'dominant-baseline': 'middle', class: name }, text);
}

// layoutArcs assigns each member an arc of the circle. members must be sorted by zone; zones are separated by wider gaps.
function layoutArcs(members) {
  const zones = new Set(members.map((n) => n.zone ?? '')).size;
  const between = { node: members.length > 1 ? Math.min(gap.node, 0.2 / members.length) : 0, zone: zones > 1 ? Math.min(gap.zone, 0.2 / zones) : 0 };
  const share = members.reduce((sum, n) => sum + Math.max(1, n.partitions), 0);
  const available = 1 - between.node * members.length - between.zone * zones;
  let turn = between.zone / 2;
  return members.map((n, i) => {
    if (i > 0 && (members[i - 1].zone ?? '') !== (n.zone ?? '')) turn += between.zone;
    const from = turn + between.node / 2;
    const to = from + (available * Math.max(1, n.partitions)) / share;
    turn = to + between.node / 2;
    return { node: n, from, to };
  });
}

const sortMembers = (state) => membersOf(state).sort((a, b) => (a.zone ?? '').localeCompare(b.zone ?? '') || compareNames(a, b));

// ring draws one arc for each member, with a length proportional to the member's share of the partitions.
export function ring(state, { selected, onSelect }) {
  const members = sortMembers(state);
  const parts = layoutArcs(members);
  const zones = new Map();
  for (const p of parts) if (p.node.zone) zones.set(p.node.zone, { from: zones.get(p.node.zone)?.from ?? p.from, to: p.to });
  const up = members.filter((n) => n.silent === undefined).length;
  return svg('svg', { viewBox: `0 0 ${width} ${height}`, class: 'ring', role: 'img', 'aria-label': `${up} of ${members.length} members are up` },
    parts.map(({ node, from, to }) => {
      const { level, word } = nodeStatus(node);
      return svg('path', {
        d: arc(from, to, radius), 'stroke-width': thickness, class: `arc ${level}${node.name === selected ? ' chosen' : ''}`, 'data-node': node.name, onclick: () => onSelect(node.name),
      }, svg('title', {}, `${node.name}: ${word}, ${node.partitions} partitions${node.zone ? `, zone ${node.zone}` : ''}`));
    }),
    parts.filter((p) => (p.to - p.from) * 2 * Math.PI * radius > 14).map(({ node, from, to }) => label((from + to) / 2, radius + thickness / 2 + 12, truncate(node.name, 8), 'name')),
    [...zones].map(([zone, { from, to }]) => [
      svg('path', { d: arc(from, to, radius - thickness / 2 - 7), class: 'zone-line' }),
      label((from + to) / 2, radius - thickness / 2 - 20, truncate(zone, 9), 'zone'),
    ]),
    svg('text', { x: width / 2, y: height / 2 - 4, 'text-anchor': 'middle', class: 'figure' }, up === members.length ? `${up}` : `${up} of ${members.length}`),
    svg('text', { x: width / 2, y: height / 2 + 18, 'text-anchor': 'middle', class: 'unit' }, up === 1 ? 'node up' : 'nodes up'));
}

// drawKeyRing draws the same arcs as ring, and inside them the circle of partitions with a key's position. Lines lead from
// there to the key's replicas, which are numbered in order of preference, and to the fallback nodes that hold its data.
export function drawKeyRing(state, partition, holders) {
  const partitions = state.copies.reduce((a, b) => a + b, 0);
  const [turn, inner] = [(partition + 0.5) / partitions, 62];
  const [x, y] = pointAt(turn, inner);
  const description = `The key is in partition ${partition}, whose replicas are ${holders.filter((p) => p.owner).map((p) => p.node).join(', ')}`;
  return svg('svg', { viewBox: `0 0 ${width} ${height}`, class: 'ring key-ring', role: 'img', 'aria-label': description },
    svg('circle', { cx: width / 2, cy: height / 2, r: inner, class: 'zone-line' }),
    layoutArcs(sortMembers(state)).map(({ node, from, to }) => {
      const rank = holders.findIndex((p) => p.node === node.name);
      const role = rank < 0 ? 'other' : holders[rank].owner ? 'replica' : 'fallback';
      const [middle, { level, word }] = [(from + to) / 2, nodeStatus(node)];
      return svg('g', { class: role, 'data-node': node.name },
        svg('title', {}, `${node.name}: ${word}${node.zone ? `, zone ${node.zone}` : ''}`),
        svg('path', { d: arc(from, to, radius), 'stroke-width': thickness, class: `arc ${level}` }),
        rank >= 0 && svg('path', { d: `M${x},${y}L${pointAt(middle, radius - thickness / 2)}`, class: 'link' }),
        role === 'replica' && label(middle, radius, rank + 1, 'rank'),
        (rank >= 0 || (to - from) * 2 * Math.PI * radius > 14) && label(middle, radius + thickness / 2 + 12, truncate(node.name, 8), 'name'));
    }),
    svg('circle', { cx: x, cy: y, r: 7, class: 'position' }));
}
