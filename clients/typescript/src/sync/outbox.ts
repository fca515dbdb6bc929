// The rules for edits, as functions from one row to the next. The outbox stores intentions and not requests, because contexts
// and write IDs expire while a device is offline.

import { compareBytes, type Edit, includesValue, normalizeValues, type Problem, type Row, type Version } from "./row.js";

/** A Resolver is the application's merge function on stored values. It returns null to delete, and undefined for no result. */
export type Resolver = (conflict: {
  base: Version[];
  mine: Version | undefined;
  theirs: Version[];
  maybeApplied: boolean;
}) => Version | null | undefined;

/** An Upload is one attempt to apply an edit on the server. */
export interface Upload {
  edit: Edit;
  /** True to replace the values that were just read, and false to add a sibling. */
  replaces: boolean;
  /** Edit.upload before this attempt. */
  previous?: string;
}

// An edit remembers this many unacknowledged values. If an older one turns up, it counts as a conflict.
const maxSent = 8;
// Nodes refuse a shorter TTL.
const minTTL = 1000;

/** Adds an edit whose base is all that the user was shown. It takes the place of the pending edits that the user has seen. */
export function addEdit(row: Row, edit: Edit): Row {
  if (row.edits.some((other) => other.id === edit.id)) return row;
  if (!edit.value) row = { ...row, retained: undefined, removed: undefined };
  const replaced = row.edits.filter((other) => !other.value || includesValue(edit.base, other.value));
  const replacedValues = replaced.flatMap((other) => other.value ?? []);
  const newlySeen = edit.base.filter((value) => !includesValue(replacedValues, value));
  // Once the user has seen newer values, the values that those replaced would only mislead a three-way merge.
  const inherited = replaced.flatMap((other) => other.base).filter((value) => newlySeen.length === 0 || includesValue(row.remote, value));
  const combined: Edit = {
    ...edit,
    base: normalizeValues([...inherited, ...newlySeen]),
    sent: replaced.flatMap((other) => other.sent),
    upload: replaced.find((other) => other.upload)?.upload,
  };
  return { ...row, deleteDropped: undefined, edits: [...row.edits.filter((other) => !replaced.includes(other)), combined] };
}

/** Returns the edit to upload next. */
export function findNextEdit(row: Row): Edit | undefined {
  return row.edits.find((edit) => !edit.problem);
}

/** Reports whether the key must be read before the edit is uploaded. */
export function needsRead(edit: Edit): boolean {
  return !edit.unique || edit.upload !== undefined;
}

function findUnseen(edit: Edit, values: Version[]): Version[] {
  return values.filter((value) => !includesValue(edit.base, value) && !includesValue(edit.sent, value));
}

function replaceEdit(row: Row, old: Edit, ...replacement: Edit[]): Row {
  return { ...row, edits: row.edits.flatMap((edit) => (edit === old ? replacement : edit)) };
}

/** Decides how to upload an edit, given that row.remote was just read. The caller must save the row before it sends the upload. */
export function prepareUpload(row: Row, edit: Edit, resolve: Resolver): { row: Row; upload?: Upload } {
  const current = normalizeValues(row.remote);
  const applied = edit.value ? includesValue(current, edit.value) : current.length === 0;
  if (applied) return { row: replaceEdit(row, edit) };

  const theirs = findUnseen(edit, current);
  const maybeApplied = edit.upload !== undefined;
  const maybeDeleted = current.length === 0 && (edit.base.length > 0 || maybeApplied) && !edit.unique;
  if (theirs.length === 0 && !maybeDeleted) return labelUpload(row, edit, { ...edit, base: current }, true);

  const merged = resolve({ base: edit.base, mine: edit.value, theirs, maybeApplied });
  if (merged === undefined) {
    if (!edit.value) return { row: { ...replaceEdit(row, edit), deleteDropped: true } };
    return labelUpload(row, edit, edit, theirs.length === 0);
  }
  if (merged === null && current.length === 0) return { row: replaceEdit(row, edit) };
  // An unchanged value keeps its ID, so that it still counts as seen by the user's next edit.
  const id = merged && edit.value && compareBytes(merged.data, edit.value.data) === 0 ? edit.id : crypto.randomUUID();
  return labelUpload(row, edit, { ...edit, id, value: merged ?? undefined, base: current }, true);
}

function labelUpload(row: Row, old: Edit, next: Edit, replaces: boolean): { row: Row; upload: Upload } {
  const label = `${next.id}.${crypto.randomUUID()}`;
  const value = next.value && { ...next.value, label };
  const sent = value && !includesValue(next.sent, value) ? [...next.sent, value].slice(-maxSent) : next.sent;
  const edit = { ...next, value, sent, upload: label };
  return { row: replaceEdit(row, old, edit), upload: { edit, replaces, previous: old.upload } };
}

/** Records that an upload succeeded. If the user has edited the key meanwhile, the uploaded value becomes that edit's base. */
export function acknowledgeUpload(row: Row, upload: Upload, context: string | undefined, now: number): Row {
  const { id, value, ttl } = upload.edit;
  const written = value ? [{ ...value, expires: ttl === undefined ? undefined : now + ttl }] : [];
  const kept = upload.replaces ? [] : row.remote;
  const rebase = (edit: Edit): Edit => {
    if (edit.upload !== upload.edit.upload) return edit;
    return { ...edit, upload: undefined, base: [...edit.base.filter((seen) => includesValue(kept, seen)), ...written] };
  };
  const edits = row.edits.filter((edit) => edit.id !== id).map(rebase);
  return { ...row, remote: [...kept, ...written], context, aheadOfFeed: true, edits };
}

/** Records that an upload was certainly not applied. */
export function cancelUpload(row: Row, upload: Upload): Row {
  return { ...row, edits: row.edits.map((edit) => (edit.upload === upload.edit.upload ? { ...edit, upload: upload.previous } : edit)) };
}

/** Stops the uploads of an edit, which stays stored and visible. */
export function rejectEdit(row: Row, id: string, { code, message }: Problem): Row {
  return { ...row, edits: row.edits.map((edit) => (edit.id === id ? { ...edit, problem: { code, message } } : edit)) };
}

/** Lets the rejected edits be uploaded again. */
export function retryEdits(row: Row): Row {
  return row.edits.some((edit) => edit.problem) ? { ...row, edits: row.edits.map((edit) => ({ ...edit, problem: undefined })) } : row;
}

/** Removes the edits that have certainly not reached the server. */
export function withdrawEdits(row: Row): Row {
  return { ...row, edits: row.edits.filter((edit) => edit.upload !== undefined) };
}

/** Removes the rejected edits, and the report of a dropped delete. */
export function discardProblems(row: Row): Row {
  return { ...row, deleteDropped: undefined, edits: row.edits.filter((edit) => !edit.problem) };
}

export function findProblem(row: Row): Problem | undefined {
  const rejection = row.edits.find((edit) => edit.problem)?.problem;
  if (rejection || !row.deleteDropped || row.remote.length === 0) return rejection;
  return { code: "delete_conflict", message: "the key was not deleted, because it has an unseen value: read it and delete it again" };
}

/**
 * Returns the values to show, and the stored values that they stand for. Merges for display are never uploaded, because devices
 * would keep responding to each other's merges.
 */
export function viewRow(row: Row, resolve: Resolver, now: number): { shown: Version[]; sources: Version[] } {
  let sources = normalizeValues(row.remote.filter((value) => value.expires === undefined || value.expires > now));
  for (const edit of row.edits) sources = findUnseen(edit, sources);
  sources = [...row.edits.flatMap((edit) => edit.value ?? []).reverse(), ...sources];

  const latest = row.edits.at(-1);
  const mine = latest ? latest.value : sources[0];
  const theirs = sources.filter((value) => value !== mine);
  if (theirs.length === 0) return { shown: sources, sources };
  const merged = resolve({ base: latest?.base ?? [], mine, theirs, maybeApplied: latest?.upload !== undefined });
  if (merged === undefined) return { shown: sources, sources };
  return { shown: merged ? [merged] : [], sources };
}

/** Returns how long the last of a row's values has left to live, or undefined if one never expires. */
export function findRemainingTTL(row: Row, values: Version[], now: number): number | undefined {
  const remaining = values.map((value) => {
    const edit = row.edits.find((pending) => pending.value === value);
    return edit ? (edit.ttl ?? Infinity) : (value.expires ?? Infinity) - now;
  });
  const longest = Math.max(...remaining);
  return Number.isFinite(longest) ? Math.max(minTTL, Math.ceil(longest)) : undefined;
}
