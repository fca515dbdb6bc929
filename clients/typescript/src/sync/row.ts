// The data that a device stores. Rows are immutable: a change creates a new row.

/** The number of the storage format. Raise it when a stored type changes incompatibly. */
export const storageFormat = 1;

/** A Version is one value of a key. */
export interface Version {
  /** "EDIT.UPLOAD": the random IDs of the edit and of the upload that wrote the value. Other clients write no label. */
  label?: string;
  data: Uint8Array;
  contentType?: string;
  /** Set if another client has marked the data as compressed. */
  contentEncoding?: string;
  meta: Record<string, string>;
  /** The expiry time, in milliseconds since 1970. */
  expires?: number;
  /** True for a value in Row.removed whose edit the application has discarded or withdrawn. */
  discarded?: boolean;
}

/** A Summary is a value as the change feed reports it, which is without data above 4 KiB. */
export type Summary = Omit<Version, "data"> & { data?: Uint8Array; length?: number };

/** A Problem says why an edit or download failed. The code is one of the server's error codes, or "delete_conflict". */
export interface Problem {
  code: string;
  message: string;
}

/** An Edit is a put or delete that the server has not acknowledged. */
export interface Edit {
  id: string;
  /** The new value. A delete has none. */
  value?: Version;
  /** The values that the user or the merge function has seen, which the edit may replace. */
  base: Version[];
  /** Earlier values of this edit that may have reached the server. The edit may replace them too. */
  sent: Version[];
  /** The label of the latest upload that may have been applied, of this edit or of one that it replaced. */
  upload?: string;
  /** True if the key has a random name, so that no other device writes it. */
  unique?: boolean;
  ttl?: number;
  /** Set if the server rejected the edit, which then waits for the application. */
  problem?: Problem;
}

/** A Row holds everything that the device knows about one key. */
export interface Row {
  /** The key's values on the server, as last received. */
  remote: Version[];
  /** The causal context that came with those values. It is only compared, and never sent, so it may expire. */
  context?: string;
  /** The key's outbox. It has several edits only if they were made without seeing each other, for example in two tabs. */
  edits: Edit[];
  /** True if `remote` comes from a direct read or write, so that the next events may be older. */
  aheadOfFeed?: boolean;
  /** The values of an event that could not be applied. The key must be read. */
  download?: Summary[];
  /** The value of FeedState.resets when the feed last reported the key. */
  reportedIn?: number;
  /** True if a delete was dropped because of a conflict, until the key is edited again. */
  deleteDropped?: boolean;
  /** Why the pending download fails, if the cause is specific to this key. */
  unreadable?: Problem;
  /** True if values that disappear from the server move to `removed`. */
  retained?: boolean;
  /** Values that the server has lost or deleted, or that were discarded. Reads do not show them. */
  removed?: Version[];
}

/** FeedState is the device's position in the change feed. */
export interface FeedState {
  cursor?: string;
  /** How often the feed has started from the beginning. */
  resets: number;
  /** True from a reset until the feed has reported all existing keys. */
  listing: boolean;
  /** The random ID of the only synchronizer that may change the store. */
  leader?: string;
}

export const emptyRow: Row = { remote: [], edits: [] };

/** Reports whether a row holds no information, so that the store can remove it. */
export function isEmptyRow(row: Row): boolean {
  return row.remote.length === 0 && row.edits.length === 0 && !row.aheadOfFeed && !row.download && !row.removed;
}

export function compareBytes(a: Uint8Array, b: Uint8Array): number {
  if (a === b || a.length !== b.length) return a.length - b.length;
  for (let i = 0; i < a.length; i++) {
    if (a[i] !== b[i]) return a[i] - b[i];
  }
  return 0;
}

/**
 * Reports whether versions has the given value, from any upload of its edit. The contents must be equal too, because other
 * clients write no label, or copy the label of the value that they replace.
 */
export function includesValue(versions: Version[], value: Version): boolean {
  const isSameEdit = ({ label }: Version) => label === value.label || label?.split(".")[0] === value.label?.split(".")[0];
  return versions.some((other) => compareBytes(other.data, value.data) === 0 && isSameEdit(other));
}

/** Removes repeated values, and sorts the rest so that all devices show and merge them in the same order. */
export function normalizeValues(versions: Version[]): Version[] {
  return versions.filter((value, i) => !includesValue(versions.slice(0, i), value)).sort((a, b) => compareBytes(a.data, b.data));
}
