// The rules for values that later values depend on, as functions from one row to the next. Without them, a restore removes a Yjs
// update from the server, the change feed removes it from the device, and nobody can apply the updates that follow it.

import { includesValue, type Row, type Version } from "./row.js";

/** Replaces the server's values in a row. A retained row keeps those that have disappeared. */
export function replaceRemote(row: Row, remote: Version[]): Row {
  return row.retained ? retainValues({ ...row, remote }, row.remote) : { ...row, remote };
}

/** Marks a row as retained. The caller passes the values that it has read, because they may have disappeared since. */
export function retainValues(row: Row, values: Version[]): Row {
  if (row.edits.some((edit) => !edit.value)) return row;
  const known = [...row.remote, ...(row.removed ?? []), ...row.edits.flatMap((edit) => edit.value ?? [])];
  const gone = values.filter((value) => !includesValue(known, value));
  return { ...row, retained: true, removed: gone.length > 0 ? [...(row.removed ?? []), ...gone] : row.removed };
}

/** Removes edits with drop. A retained row keeps their values, until a provider has checked that nothing depends on them. */
export function retainDiscarded(row: Row, drop: (row: Row) => Row): Row {
  const next = drop(row);
  if (!row.retained) return next;
  const values = row.edits.filter((edit) => edit.unique && !next.edits.includes(edit)).flatMap((edit) => edit.value ?? []);
  return retainValues(next, values.map((value) => ({ ...value, discarded: true })));
}

/** Returns the retained values that the server has removed, or that have expired. */
export function findRemoved(row: Row, now: number): Version[] {
  return row.retained ? [...(row.removed ?? []), ...row.remote.filter(({ expires = Infinity }) => expires <= now)] : [];
}

/** Forgets results of findRemoved, once other keys have their contents. */
export function releaseValues(row: Row, values: Version[], now: number): Row {
  const removed = row.removed?.filter((value) => !includesValue(values, value));
  const remote = row.remote.filter((value) => (value.expires ?? Infinity) > now || !includesValue(values, value));
  return { ...row, remote, removed: removed?.length ? removed : undefined };
}
