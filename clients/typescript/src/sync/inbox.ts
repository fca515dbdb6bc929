// The rules for data from the server, as functions from one row to the next. None of them changes the outbox.

import { replaceRemote } from "./retention.js";
import { compareBytes, type Row, type Summary, type Version } from "./row.js";

function isSameUpload(summary: Summary, version: Version): boolean {
  return summary.label === version.label && (summary.data ? compareBytes(summary.data, version.data) === 0 : summary.label !== undefined);
}

// Reports whether an event shows that the feed has reached the stored state. An event without values never does, because it
// may report an earlier delete.
function confirmsValues(event: Summary[], stored: Version[]): boolean {
  return (
    event.length > 0 &&
    event.every((summary) => stored.some((version) => isSameUpload(summary, version))) &&
    stored.every((version) => event.some((summary) => isSameUpload(summary, version)))
  );
}

/** Applies an event of the change feed. If the event may be outdated or lacks data, the key is marked for download instead. */
export function applyEvent(row: Row, event: Summary[], context: string | undefined): Row {
  row = { ...row, unreadable: undefined };
  if (event.length === 0 && row.remote.length === 0) return { ...row, download: undefined };
  if (row.aheadOfFeed && !confirmsValues(event, row.remote)) return { ...row, download: event };

  // An equal label does not prove equal data, because tools such as the console keep the metadata of a value that they edit.
  const unchanged = context === row.context ? row.remote : [];
  const remote: Version[] = [];
  for (const summary of event) {
    const data = summary.data ?? unchanged.find((version) => isSameUpload(summary, version))?.data;
    if (!data) return { ...row, download: event };
    remote.push({ ...summary, data });
  }
  return { ...replaceRemote(row, remote), context, aheadOfFeed: false, download: undefined };
}

/** Stores the result of a direct read, which must have begun after the key's latest event was applied. */
export function applyRead(row: Row, remote: Version[], context: string | undefined): Row {
  const aheadOfFeed = !confirmsValues(row.download ?? [], remote);
  return { ...replaceRemote(row, remote), context, aheadOfFeed, download: undefined, unreadable: undefined };
}
