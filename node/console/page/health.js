// Pure functions that derive the health of the nodes and of the cluster from the response of /nodes.
import { duration, plural } from './dom.js';

const byName = new Intl.Collator('en', { numeric: true });

export const compareNames = (a, b) => byName.compare(a.name, b.name);

// addPendingHints gives each node the field missed: the writes that other nodes keep for it as hints.
export function addPendingHints(state) {
  const hints = state.nodes.flatMap((n) => n.repairs?.hints ?? []);
  for (const node of state.nodes) {
    node.missed = hints.filter((hint) => hint.node === node.name)
      .reduce((sum, hint) => ({ count: sum.count + hint.count, bytes: sum.bytes + hint.bytes }), { count: 0, bytes: 0 });
  }
  return state;
}

// nodeStatus returns a node's status level (ok, warn, bad or off) and a short label for it.
export function nodeStatus(node) {
  if (node.late) return { level: 'warn', word: 'late' };
  if (node.silent !== undefined) return node.alive ? { level: 'bad', word: 'not responding' } : { level: 'bad', word: 'down' };
  if (!node.member) return { level: 'off', word: 'not a member' };
  if (node.problems?.length) return { level: 'bad', word: 'not ready' };
  if (node.store !== 'ok') return { level: 'bad', word: node.store === 'full' ? 'disk full' : node.store };
  if (node.repairs?.standing.rebuild) return { level: 'warn', word: 'rebuilding' };
  if (node.repairs?.standing.fallen || node.missed.count > 0) return { level: 'warn', word: 'catching up' };
  if (node.repairs?.unstable_homes) return { level: 'warn', word: 'homes keep changing' };
  if (node.warnings?.length || node.clock_off_seconds) return { level: 'warn', word: 'has warnings' };
  return { level: 'ok', word: 'up' };
}

export const membersOf = (state) => state.nodes.filter((n) => n.member);

export const respondingMembers = (state) => membersOf(state).filter((n) => n.silent === undefined).sort(compareNames);

export const silentMembers = (state) => membersOf(state).filter((n) => n.silent !== undefined).sort(compareNames);

// replicaCounts returns the number of replicas that each partition should have, and the size of a quorum.
export function replicaCounts(state) {
  const full = Math.min(state.n, membersOf(state).length);
  return { full, quorum: Math.floor(full / 2) + 1 };
}

export const joinNames = (names) => names.length < 2 ? names.join('') : `${names.slice(0, -1).join(', ')} and ${names.at(-1)}`;

// describeComparison says when anti-entropy last proved the replicas equal. A replica can lack writes for which no hint exists.
export function describeComparison(state) {
  const ages = membersOf(state).filter((n) => n.partitions > 0).map((n) => n.repairs?.oldest_clean_seconds ?? Infinity);
  return ages.includes(Infinity) ? 'Anti-entropy has not yet confirmed that all replicas are equal.'
    : `Anti-entropy has found all replicas equal within the last ${duration(Math.max(1, ...ages))}.`;
}

// clusterHealth summarizes the cluster's health as a status level, a title and an explanation.
export function clusterHealth(state, isStale) {
  if (isStale) return { level: 'off', title: 'The cluster’s health is unknown', text: `There is no current report from ${state.node}.` };
  if (!state.copies) return { level: 'warn', title: 'The cluster has not formed yet', text: `${state.node} is waiting for the other nodes, or to be added to the cluster.` };
  const { full, quorum } = replicaCounts(state);
  const unserved = state.copies.slice(0, quorum).reduce((a, b) => a + b, 0);
  const down = silentMembers(state).map((n) => n.name);
  const title = down.length > 0 && `${down.length > 4 ? plural(down.length, 'node') : joinNames(down)} ${down.length === 1 ? 'is' : 'are'} not responding`;
  if (unserved > 0) {
    return {
      level: 'bad', title: title || 'Too few replicas are in sync',
      text: `${plural(unserved, 'partition')} of ${state.copies.reduce((a, b) => a + b, 0)} cannot serve quorum reads or writes until a node is back.`,
    };
  }
  const served = 'All keys can be read and written.';
  if (title) {
    return { level: 'warn', title, text: state.copies[quorum] > 0 && quorum < full ? `${served} If one more node fails, some keys may become unavailable.` : served };
  }
  if (state.copies.slice(0, full).some((n) => n > 0)) return { level: 'warn', title: 'Some replicas are catching up', text: served };
  const missed = membersOf(state).reduce((sum, n) => sum + n.missed.count, 0);
  if (missed > 0) return { level: 'warn', title: 'Some replicas are catching up', text: `The replicas still lack ${plural(missed, 'write')}, which other nodes hold as hints. ${served}` };
  if (state.nodes.some((n) => n.member && nodeStatus(n).level !== 'ok')) return { level: 'warn', title: 'A node needs attention', text: served };
  if (findingsOf(state).some((f) => f.level === 'warn' || f.level === 'bad')) return { level: 'warn', title: 'Something needs attention', text: served };
  return { level: 'ok', title: 'The cluster is healthy', text: `${plural(membersOf(state).length, 'node')} up${full === 1 ? '.' : ', and no hints pending.'}` };
}

const levels = { FAIL: 'bad', WARN: 'warn', ok: 'ok' };

// findingsOf returns the findings of "starling doctor", plus the node warnings that those findings do not cover.
export function findingsOf(state) {
  const found = state.findings.map((f) => ({ ...f, level: levels[f.level] }));
  const known = new Set(state.findings.map((f) => f.runbook));
  const more = state.nodes.flatMap((n) => (n.warnings ?? []).filter((w) => !known.has(w.split(':')[0])).map((w) => ({ level: 'warn', text: `${n.name}: ${w}` })));
  return [...found.filter((f) => f.level !== 'ok'), ...more, ...found.filter((f) => f.level === 'ok').flatMap(separateBackup)];
}

// separateBackup takes "no backup yet" out of the doctor's summary of healthy aspects. A missing backup is not a fault,
// because a cluster may need none, but it must not look like good news.
function separateBackup(summary) {
  const noBackup = 'no backup yet';
  const parts = summary.text.split('; ');
  if (!parts.includes(noBackup)) return [summary];
  const text = parts.filter((part) => part !== noBackup).join('; ');
  return [{ level: 'off', text: noBackup, remedy: 'run starling backup create REPO' }, ...(text ? [{ ...summary, text }] : [])];
}
