// Compares, splits and merges Yjs updates. Yjs numbers each client's insertions with a clock. An update has some ranges of these
// insertions, and a list of deleted ranges. State vectors cannot replace the ranges, because they show neither gaps nor deletions.

import * as Y from "yjs";

/** The size up to which updates are merged, and above which they are split. In base64, it fits nginx's default limit of 1 MiB. */
export const maxUpdateBytes = 256 * 1024;

interface Range {
  client: number;
  start: number;
  end: number;
}

/** Contents describes updates by sorted ranges that do not touch each other. */
export interface Contents {
  inserted: Range[];
  deleted: Range[];
}

type Struct = Y.Item | Y.GC;

// Leaves out the placeholders for gaps, which a merged update can have.
function decodeUpdate(update: Uint8Array): { structs: Struct[]; deleted: Range[] } {
  const { structs, ds } = Y.decodeUpdate(update);
  return {
    structs: structs.filter((struct) => struct instanceof Y.Item || struct instanceof Y.GC),
    deleted: [...ds.clients].flatMap(([client, items]) => items.map(({ clock, len }) => ({ client, start: clock, end: clock + len }))),
  };
}

function toRange({ id, length }: Struct): Range {
  return { client: id.client, start: id.clock, end: id.clock + length };
}

function joinRanges(ranges: Range[]): Range[] {
  const joined: Range[] = [];
  for (const range of ranges.sort((a, b) => a.client - b.client || a.start - b.start)) {
    const last = joined.at(-1);
    if (last?.client === range.client && range.start <= last.end) last.end = Math.max(last.end, range.end);
    else joined.push(range);
  }
  return joined;
}

function* findOverlaps({ client, start, end }: Range, sorted: Range[]): Generator<Range> {
  let low = 0;
  for (let high = sorted.length; low < high; ) {
    const middle = (low + high) >> 1;
    if ((sorted[middle].client - client || sorted[middle].end - start) <= 0) low = middle + 1;
    else high = middle;
  }
  for (let i = low; sorted[i]?.client === client && sorted[i].start < end; i++) {
    yield { client, start: Math.max(start, sorted[i].start), end: Math.min(end, sorted[i].end) };
  }
}

function subtractRanges(ranges: Range[], others: Range[]): Range[] {
  const rest: Range[] = [];
  for (const range of ranges) {
    let { start } = range;
    for (const overlap of findOverlaps(range, others)) {
      rest.push({ ...range, start, end: overlap.start });
      start = overlap.end;
    }
    rest.push({ ...range, start });
  }
  return rest.filter(({ start, end }) => start < end);
}

export function describeUpdates(updates: Uint8Array[]): Contents {
  const decoded = updates.map(decodeUpdate);
  return {
    inserted: joinRanges(decoded.flatMap(({ structs }) => structs.map(toRange))),
    deleted: joinRanges(decoded.flatMap(({ deleted }) => deleted)),
  };
}

/** Returns the contents of the updates that `stored` lacks, or undefined if it lacks nothing. */
export function findMissing(updates: Uint8Array[], stored: Contents): Contents | undefined {
  const contents = describeUpdates(updates);
  const inserted = subtractRanges(contents.inserted, stored.inserted);
  const deleted = subtractRanges(contents.deleted, stored.deleted);
  return inserted.length + deleted.length > 0 ? { inserted, deleted } : undefined;
}

/** Reports whether one of the updates has an insertion that cannot be applied without the missing contents. */
export function dependsOn(updates: Uint8Array[], missing: Contents): boolean {
  // Yjs applies each client's insertions in order, so a gap also blocks all later ones.
  const isBlocked = (id: unknown) => {
    return id instanceof Y.ID && missing.inserted.some(({ client, start }) => client === id.client && start <= id.clock);
  };
  const listIDs = (struct: Struct) => [struct.id, ...(struct instanceof Y.Item ? [struct.origin, struct.rightOrigin, struct.parent] : [])];
  return updates.some((update) => decodeUpdate(update).structs.flatMap(listIDs).some(isBlocked));
}

function sliceStruct(struct: Struct, { client, start, end }: Range): Struct {
  const id = Y.createID(client, start);
  if (!(struct instanceof Y.Item)) return new Y.GC(id, end - start);
  if (end - start === struct.length) return struct;
  const offset = start - struct.id.clock;
  const content = offset > 0 ? struct.content.copy().splice(offset) : struct.content.copy();
  if (content.getLength() > end - start) content.splice(end - start);
  const origin = offset > 0 ? Y.createID(client, start - 1) : struct.origin;
  return new Y.Item(id, null, origin, null, struct.rightOrigin, struct.parent, struct.parentSub, content);
}

// Yjs exports no function that writes a part of an update. In its format 1, writeLen writes any unsigned number.
function encodeInsertion(struct: Struct, range: Range, limit: number): Uint8Array[] {
  const part = sliceStruct(struct, range);
  const encoder = new Y.UpdateEncoderV1();
  for (const number of [1, 1, range.client, range.start]) encoder.writeLen(number); // One client with one struct.
  part.write(encoder, 0);
  encoder.writeLen(0); // No deletions.
  const update = encoder.toUint8Array();
  if (update.length <= limit || !(part instanceof Y.Item)) return [update];

  let half = part.length >> 1;
  // Yjs replaces both halves of a divided surrogate pair with U+FFFD.
  if (part.content instanceof Y.ContentString && /[\udc00-\udfff]/.test(part.content.str[half])) half--;
  if (half <= 0) return [update];
  const middle = range.start + half;
  return [{ ...range, end: middle }, { ...range, start: middle }].flatMap((side) => encodeInsertion(part, side, limit));
}

function encodeDeletion({ client, start, end }: Range): Uint8Array {
  const encoder = new Y.UpdateEncoderV1();
  for (const number of [0, 1, client, 1, start, end - start]) encoder.writeLen(number); // No structs, and one client with one range.
  return encoder.toUint8Array();
}

// The time of Y.mergeUpdates grows with the square of the number of updates.
function mergeByHalves(updates: Uint8Array[]): Uint8Array {
  const half = updates.length >> 1;
  return Y.mergeUpdates(half < 16 ? updates : [updates.slice(0, half), updates.slice(half)].map(mergeByHalves));
}

function mergeUpTo(updates: Uint8Array[], limit: number): Uint8Array[] {
  const groups: Uint8Array[][] = [];
  let size = Infinity;
  for (const update of updates.filter(({ length }) => length <= limit)) {
    if (size + update.length > limit) {
      groups.push([]);
      size = 0;
    }
    groups.at(-1)!.push(update);
    size += update.length;
  }
  return [...groups.map(mergeByHalves), ...updates.filter(({ length }) => length > limit)];
}

/** Copies the given contents of source into updates of about limit bytes at most. Only a single element can be larger. */
export function extractUpdates(source: Uint8Array, { inserted, deleted }: Contents, limit = maxUpdateBytes): Uint8Array[] {
  const insertions = decodeUpdate(source).structs.flatMap((struct) => {
    return [...findOverlaps(toRange(struct), inserted)].flatMap((range) => encodeInsertion(struct, range, limit));
  });
  return mergeUpTo([...insertions, ...deleted.map(encodeDeletion)], limit);
}

/** Merges small updates and splits large ones. */
export function packUpdates(updates: Uint8Array[]): Uint8Array[] {
  const split = (update: Uint8Array) => (update.length > maxUpdateBytes ? extractUpdates(update, describeUpdates([update])) : [update]);
  return mergeUpTo(updates.flatMap(split), maxUpdateBytes);
}
